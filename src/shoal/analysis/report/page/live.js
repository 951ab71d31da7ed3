(() => {
  const main = document.querySelector("main");
  const version = JSON.parse(document.getElementById("version").textContent);
  const inside = (part, what) => [...part.querySelectorAll(what)];

  // Carry open details, scroll positions and charts over from the old part to the new one.
  const take = (old, part) => {
    const opened = inside(old, "details"), scrolled = inside(old, ".wide");
    inside(part, "details").forEach((each, n) => { each.open = opened[n]?.open ?? false; });
    inside(part, "[data-chart]").forEach((place) => {
      const drawn = old.querySelector(`[data-chart="${place.dataset.chart}"]`);
      if (drawn) place.replaceWith(drawn);
    });
    old.replaceWith(part);
    inside(part, ".wide").forEach((each, n) => each.scrollTo(scrolled[n]?.scrollLeft ?? 0, scrolled[n]?.scrollTop ?? 0));
  };

  const place = ({ order, parts }) => {
    const there = Object.fromEntries([...main.children].map((part) => [part.dataset.part, part]));
    for (const name of order) {
      if (name in parts && !there[name]?.querySelector("[data-held]")) {
        const made = document.createElement("template");
        made.innerHTML = parts[name];
        const part = made.content.firstElementChild;
        if (there[name]) take(there[name], part);
        there[name] = part;
      }
    }
    order.forEach((name, n) => { if (main.children[n] !== there[name]) main.insertBefore(there[name], main.children[n] ?? null); });
    while (main.children.length > order.length) main.lastElementChild.remove();
  };

  // An update has each list from the index `from` on.
  const grown = (news) => (charts) => Object.fromEntries(Object.entries(news).map(([name, { from, ...chart }]) => {
    const before = charts[name], joined = (old, more) => [...old.slice(0, from), ...more];
    if (!from) return [name, chart.steps ? chart : null];
    const curves = chart.curves.map((curve, n) => ({ ...curve, values: joined(before.curves[n].values, curve.values) }));
    return [name, { ...chart, steps: joined(before.steps, chart.steps), seconds: joined(before.seconds, chart.seconds), curves }];
  }));

  const source = new EventSource(`changes?since=${version}`);
  source.onmessage = ({ data }) => {
    const news = JSON.parse(data);
    document.title = news.title;
    place(news);
    dispatchEvent(new CustomEvent("charts", { detail: grown(news.charts) }));
    document.documentElement.dataset.version = news.version;
  };
  source.onopen = () => { delete document.documentElement.dataset.alone; };
  source.onerror = () => { document.documentElement.dataset.alone = "yes"; };
})();
