// Zooms the timeline, draws its time axis, and switches between its views. A range is in the units of the whole picture.
(() => {
  const NARROWEST = 0.5, LEAST_DRAG = 4, TICKS = 8, LABEL_WIDTH = 60;
  const ranges = new WeakMap();
  const shown = (timeline) => timeline.querySelector("svg[data-shown]");
  const widthOf = (svg) => svg.viewBox.baseVal.width - svg.dataset.left;
  const rangeOf = (svg) => ranges.get(svg) ?? [0, widthOf(svg)];

  const element = (name, attributes, text = "") => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", name);
    Object.entries(attributes).forEach(([key, value]) => made.setAttribute(key, value));
    made.textContent = text;
    return made;
  };

  // The ticks are round numbers of seconds since the view's first step began.
  const drawAxis = (svg) => {
    const [from, to] = rangeOf(svg), width = widthOf(svg), left = +svg.dataset.left, bottom = +svg.dataset.bottom;
    const seconds = svg.dataset.seconds / width, place = (x) => left + (x - from) * width / (to - from);
    const least = (to - from) * seconds / TICKS, power = 10 ** Math.floor(Math.log10(least));
    const interval = [1, 2, 5, 10].map((digit) => digit * power).find((each) => each >= least);
    const [unit, length] = to * seconds < 1 ? ["ms", 1e-3] : ["s", 1];
    const marks = [];
    for (let n = Math.ceil(from * seconds / interval); n * interval < to * seconds; n++) {
      const x = place(n * interval / seconds), text = `${+(n * interval / length).toPrecision(9)} ${unit}`;
      marks.push(element("path", { d: `M${x} ${bottom}v5`, class: "tick" }));
      if (x < left + width - LABEL_WIDTH / 2) marks.push(element("text", { x, y: bottom + 16, class: "time" }, text));
    }
    const edges = [...svg.querySelectorAll(".edge")];
    edges.forEach(({ dataset }, n) => {
      const x = Math.max(left, place(+dataset.x)), next = Math.min(left + width, place(+(edges[n + 1]?.dataset.x ?? width)));
      if (next - x > LABEL_WIDTH) marks.push(element("text", { x: x + 3, y: 13, class: "step" }, `step ${dataset.step}`));
    });
    svg.querySelector(".axis").replaceChildren(...marks);
  };

  // A live page does not replace a timeline that is held.
  const show = (svg, middle, length) => {
    const width = widthOf(svg), timeline = svg.closest(".timeline");
    length = Math.min(width, Math.max(NARROWEST, length));
    const from = Math.min(width - length, Math.max(0, middle - length / 2)), scale = width / length;
    ranges.set(svg, [from, from + length]);
    svg.querySelector(".zoomed").setAttribute("transform", `matrix(${scale} 0 0 1 ${svg.dataset.left - from * scale} 0)`);
    timeline.toggleAttribute("data-held", scale > 1 || svg !== timeline.querySelector("svg"));
    drawAxis(svg);
  };

  const MOVES = { in: [0, 1 / 2], out: [0, 2], earlier: [-1 / 2, 1], later: [1 / 2, 1] };
  addEventListener("click", ({ target }) => {
    const timeline = target.closest(".timeline"), { view, zoom } = target.dataset;
    if (!timeline || !(view || zoom)) return;
    if (view) {
      timeline.querySelectorAll("svg").forEach((svg, n) => svg.toggleAttribute("data-shown", n === +view));
      timeline.querySelectorAll("[data-view]").forEach((button) => { button.ariaPressed = button === target; });
    }
    const svg = shown(timeline), [from, to] = rangeOf(svg), [shift, factor] = MOVES[zoom] ?? [0, 1];
    show(svg, (from + to) / 2 + shift * (to - from), factor * (to - from));
  });

  addEventListener("dblclick", ({ target }) => {
    const svg = target.closest(".lanes");
    if (svg) show(svg, 0, Infinity);
  });

  // A finger scrolls the picture instead, and zooms with the buttons.
  addEventListener("pointerdown", (down) => {
    const svg = down.target.closest(".lanes");
    if (!svg || down.button || down.pointerType === "touch") return;
    const left = +svg.dataset.left, drag = new AbortController(), { signal } = drag;
    const xOf = ({ clientX }) => Math.max(left, new DOMPoint(clientX).matrixTransform(svg.getScreenCTM().inverse()).x);
    const start = xOf(down), selection = element("rect", { class: "selection", height: svg.dataset.bottom });
    svg.closest(".timeline").toggleAttribute("data-held", true);
    addEventListener("pointermove", (move) => {
      selection.setAttribute("x", Math.min(start, xOf(move)));
      selection.setAttribute("width", Math.abs(xOf(move) - start));
      svg.append(selection);
    }, { signal });
    addEventListener("pointerup", (up) => {
      drag.abort();
      selection.remove();
      const [from, to] = rangeOf(svg), share = (to - from) / widthOf(svg), length = Math.abs(xOf(up) - start);
      if (length < LEAST_DRAG) show(svg, (from + to) / 2, to - from);
      else show(svg, from + ((start + xOf(up)) / 2 - left) * share, length * share);
    }, { signal });
  });

  const drawShown = () => document.querySelectorAll(".lanes[data-shown]").forEach(drawAxis);
  addEventListener("charts", drawShown);
  drawShown();
})();
