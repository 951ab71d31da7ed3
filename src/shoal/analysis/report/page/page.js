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
  const values = (chart) => [chart.seconds, ...chart.curves.map((curve) => curve.values)];

  const draw = (place) => {
    const name = place.dataset.chart, chart = charts[name];
    const axis = { stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
    const colours = ["--a", "--b", "--c"];
    const few = (plot, n) => plot.data[n].filter((value) => value !== null).length < 60;
    const series = chart.curves.map((curve, n) => ({
      label: `${curve.name} (${chart.unit})`, stroke: colour(colours[n % 3]), width: 1.5, spanGaps: true,
      dash: curve.name === "predicted" ? [6, 4] : undefined, points: { show: few, size: 5, fill: colour(colours[n % 3]) },
      value: (_, value) => short(value),
    }));
    const step = (_, value, __, n) => (n == null ? "–" : `${time(value)}, step ${charts[name].steps[n]}`);
    place.replaceChildren();
    const plot = new uPlot({
      width: place.clientWidth, height: 240, scales: { x: { time: false }, y: chart.from_zero ? { range: (_, __, most) => [0, 1.1 * most] } : {} },
      axes: [{ ...axis, values: (_, marks) => marks.map(time) }, { ...axis, size: 58, values: (_, marks) => marks.map(short) }],
      series: [{ label: "time", value: step }, ...series],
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
