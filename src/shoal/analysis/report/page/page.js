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

  // A dotted line at each membership change.
  const drawMarks = (plot, steps) => {
    const { ctx, bbox } = plot;
    ctx.save();
    ctx.strokeStyle = colour("--hot");
    ctx.lineWidth = devicePixelRatio;
    ctx.setLineDash([2 * devicePixelRatio, 3 * devicePixelRatio]);
    ctx.beginPath();
    for (const step of steps.filter((step) => plot.scales.x.min <= step && step <= plot.scales.x.max)) {
      const x = plot.valToPos(step, "x", true);
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
    }
    ctx.stroke();
    ctx.restore();
  };

  const draw = (place) => {
    const name = place.dataset.chart, chart = charts[name];
    const axis = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
    const colours = ["--a", "--b", "--c"];
    const few = (plot, n) => plot.data[n].filter((value) => value !== null).length < 60;
    const series = chart.curves.map((curve, n) => ({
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
      hooks: { draw: [(plot) => drawMarks(plot, charts[name].marks)] },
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
