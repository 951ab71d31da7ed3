"use strict";
(() => {
  const charts = JSON.parse(document.getElementById("charts").textContent);
  const plots = new Map();
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
  const short = (value) => (value == null ? "–" : String(+value.toPrecision(4)));
  const time = (s) => {
    const rest = Math.floor(s % 60), minutes = Math.floor(s / 60) % 60, hours = Math.floor(s / 3600);
    if (s < 60) return `${short(s)} s`;
    const two = (n) => String(n).padStart(2, "0");
    return hours ? `${hours}:${two(minutes)}:${two(rest)}` : `${minutes}:${two(rest)}`;
  };
  const values = (chart) => [chart.steps, ...chart.curves.map((curve) => curve.values)];
  const wholeNumbers = Array.from({ length: 10 }, (_, n) => [1, 2, 5].map((digit) => digit * 10 ** n)).flat();

  // A line at each membership change, resume and return. Labels that would overlap are left out.
  const drawMarks = (plot, chart) => {
    const { ctx, bbox } = plot, px = devicePixelRatio;
    const kinds = [
      { marks: chart.marks.map((step) => [step, ""]), stroke: "--hot", dash: [2, 3] },
      { marks: chart.resumes.map((step) => [step, "resumed"]), stroke: "--soft", dash: [6, 4] },
      { marks: chart.returns.map(([step, number]) => [step, `return ${number}`]), stroke: "--hot", dash: [] },
    ];
    ctx.save();
    Object.assign(ctx, { lineWidth: px, font: `${11 * px}px system-ui, sans-serif`, textAlign: "left", textBaseline: "top" });
    kinds.forEach(({ marks, stroke, dash }, row) => {
      ctx.strokeStyle = ctx.fillStyle = colour(stroke);
      ctx.setLineDash(dash.map((length) => length * px));
      let free = -Infinity;
      for (const [step, label] of marks.sort(([a], [b]) => a - b)) {
        if (step > plot.scales.x.max || step < plot.scales.x.min && plot.scales.x.min > plot.data[0][0]) continue;
        const x = Math.max(bbox.left, plot.valToPos(step, "x", true));
        ctx.beginPath();
        ctx.moveTo(x, bbox.top);
        ctx.lineTo(x, bbox.top + bbox.height);
        ctx.stroke();
        if (x < free) continue;
        ctx.fillText(label, x + 3 * px, bbox.top + (row - 1) * 13 * px);
        free = x + ctx.measureText(label).width + 6 * px;
      }
    });
    ctx.restore();
  };

  // Abandoned stretches share one entry of the legend, and a spike in one does not flatten the other curves.
  const isAbandoned = (curve) => curve.name.startsWith("abandoned");
  const abandonedSeries = (name, curve) => ({
    label: "abandoned", class: curve === charts[name].curves.find(isAbandoned) ? undefined : "unlisted", auto: false,
    stroke: colour("--c"), width: 1.5, dash: [4, 3], spanGaps: true, points: { show: curve.values.filter((value) => value !== null).length < 2 },
    value: (_, __, ___, n) => short(charts[name].curves.filter(isAbandoned).map((each) => each.values[n]).find((value) => value != null)),
  });

  const draw = (place) => {
    const name = place.dataset.chart, chart = charts[name];
    const axis = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
    const colours = ["--a", "--b", "--c"];
    const few = (plot, n) => plot.data[n].filter((value) => value !== null).length < 60;
    const series = chart.curves.map((curve, n) => isAbandoned(curve) ? abandonedSeries(name, curve) : ({
      label: curve.name, stroke: colour(colours[n % 3]), width: 1.5, spanGaps: true,
      dash: curve.name === "predicted" ? [6, 4] : undefined, points: { show: curve.name !== "predicted" && few, size: 5, fill: colour(colours[n % 3]) },
      value: (_, value) => short(value),
    }));
    const step = (_, value, __, n) => {
      const seconds = charts[name].seconds[n];
      if (n == null) return "–";
      return seconds == null ? `${value}${value ? "" : ", before training"}` : `${value}, at ${time(seconds)}`;
    };
    const label = { labelFont: "12px system-ui, sans-serif", labelSize: 18 };
    const range = chart.from_zero ? (_, __, most) => [0, 1.1 * most] : chart.range;
    place.replaceChildren();
    const plot = new uPlot({
      width: place.clientWidth, height: 250, scales: { x: { time: false }, y: range ? { range } : {} },
      axes: [
        { ...axis, ...label, label: "step", size: 26, incrs: wholeNumbers },
        { ...axis, ...label, label: chart.unit, size: 50, values: (_, marks) => marks.map(short) },
      ],
      series: [{ label: "step", value: step }, ...series],
      hooks: { draw: [(plot) => drawMarks(plot, charts[name])] },
    }, values(chart), place);
    plots.set(name, { place, plot, names: chart.curves.map((curve) => curve.name).join() });
  };

  const renew = (place) => {
    const chart = charts[place.dataset.chart], drawn = plots.get(place.dataset.chart);
    if (!chart) return;
    if (!drawn || drawn.place !== place || drawn.names !== chart.curves.map((curve) => curve.name).join()) return draw(place);
    const { plot } = drawn, [before] = plot.data, { min, max } = plot.scales.x;
    const zoomed = min > before[0] || max < before[before.length - 1];
    plot.setData(values(chart), !zoomed);
    if (zoomed) plot.redraw();
  };

  const all = (each) => document.querySelectorAll("[data-chart]").forEach((place) => each(place));
  let width = innerWidth;
  addEventListener("resize", () => { if (innerWidth !== width) { width = innerWidth; all(draw); } });
  dark.addEventListener("change", () => all(draw));
  addEventListener("charts", ({ detail }) => { Object.assign(charts, detail(charts)); all(renew); });
  all(draw);
  document.documentElement.dataset.drawn = "yes";
})();
