// Draws the charts of the Overview page with uPlot, from the `charts` of `monitor.history.summary.read`.
const HEIGHT = 150;
const FONT = getComputedStyle(document.body).fontFamily;
const count = (value) => value.toLocaleString("en");
function seconds(value) {
  const [size, unit] = [[3600, "h"], [60, "min"], [1, "s"]].find(([size]) => value >= size) ?? [0.001, "ms"];
  return value ? `${Number((value / size).toPrecision(3))} ${unit}` : "0";
}
// The steps of an axis of seconds. uPlot's own would give "1.67 min".
const DURATIONS = [1e-5, 1e-4, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 86400, 604800, 6048000];
// Each series has a field, a label and a colour. Counts are drawn as bars, and durations as lines.
const CHARTS = {
  throughput: {format: count, series: [["succeeded", "Succeeded", "green-mark"]]},
  failures: {format: count, series: [["failed", "Failed", "red-mark"], ["retried", "Retried", "yellow-mark"]]},
  wait: {format: seconds, series: [["wait_median", "Median", "blue-mark"], ["wait_p95", "95th percentile", "yellow-mark"]]},
  run: {format: seconds, series: [["run_median", "Median", "blue-mark"], ["run_p95", "95th percentile", "yellow-mark"]]},
  backlog: {format: count, series: [["backlog", "Waiting", "yellow-mark"]]},
};
const plots = {};
let data;
const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
const inZone = (options) => (time) => new Date(time * 1000).toLocaleString("en-GB", {...options, timeZone: timeZone()});
const day = inZone({weekday: "short", day: "2-digit"});
const clock = inZone({timeStyle: "short"});

// A new history fills the chart from its start, the end of the first gap, with at least eight points.
function timeRange() {
  const first = data.time.findLast((time) => time <= Math.min(data.gaps[0][1], data.time.at(-8)));
  return [first ?? data.time[0], data.time.at(-1) + data.step];
}

function drawMarks(plot) {
  const {ctx, bbox: {left, top, width, height}} = plot;
  const pixel = uPlot.pxRatio;
  const position = (time) => Math.max(plot.valToPos(time, "x", true), left);
  ctx.save();
  Object.assign(ctx, {font: `${11 * pixel}px ${FONT}`, textAlign: "left", textBaseline: "bottom"});
  for (const [since, until] of data.gaps.filter(([, until]) => until > plot.scales.x.min)) {
    const span = Math.max(position(until) - position(since), 2 * pixel);
    ctx.fillStyle = "#8882";
    ctx.fillRect(position(since), top, span, height);
    ctx.fillStyle = colour("muted");
    if (span > 90 * pixel) ctx.fillText("Not recorded", position(since) + 6 * pixel, top + 18 * pixel);
  }
  ctx.fillStyle = colour("blue");
  const labels = []; // releases that lie under one label are counted, because a name could mean any of them
  for (const [time, release] of [...data.releases].reverse()) {
    const x = position(time);
    ctx.fillRect(x, top - 4 * pixel, pixel, height + 4 * pixel);
    const later = labels.at(-1);
    const free = later ? later.start - 6 * pixel : left + width;
    const start = Math.min(x, free - Math.max(ctx.measureText(release).width, 60 * pixel));
    if (later && (x > free || start < 0)) later.names.push(release);
    else labels.push({start, names: [release]});
  }
  for (const {start, names} of labels) ctx.fillText(names[1] ? `${names.length} releases` : names[0], start, top - 5 * pixel);
  ctx.restore();
}

// A bar can be narrower than a finger, so the cursor prefers a neighbour that has tasks.
const nearest = (plot, index) => [0, -1, 1, -2, 2].map((offset) => index + offset).find((near) => plot.data[1][near]) ?? index;

function listTasks(name, event) {
  const plot = plots[name];
  const index = nearest(plot, plot.posToIdx(event.clientX - plot.over.getBoundingClientRect().left));
  const since = data.time[index], prefix = name === "failures" && data.failed[index] ? "failed_" : "";
  const filters = name === "backlog" ? "state=WAITING" : `${prefix}since=${since}&${prefix}until=${since + data.step}`;
  location.href = `${document.getElementById("charts").dataset.tasks}&${filters}`;
}

// Without a cursor, the legend has no values, and only explains the colours.
const showLegend = (plot) => plot.root.querySelector(".u-legend").classList.toggle("kit-idle", plot.legend.idx == null);

function create(name, {format, series}) {
  const axis = {font: `11px ${FONT}`, stroke: () => colour("muted"), grid: {stroke: "#8882", width: 1}, ticks: {show: false}};
  const period = (middle) => `${day(middle)} ${clock(middle - data.step / 2)}–${clock(middle + data.step / 2)} ${timeZone() ?? "local"}`;
  const plot = new uPlot({
    width: 300,
    height: HEIGHT,
    tzDate: (time) => timeZone() ? uPlot.tzDate(new Date(time * 1000), "Etc/UTC") : new Date(time * 1000),
    padding: [20, 22, 0, 0],
    cursor: {y: false, drag: {x: false}, dataIdx: (plot, _, index) => nearest(plot, index)},
    scales: {
      x: {range: timeRange},
      y: {range: (_, min, max) => [0, format === count ? Math.max(max * 1.05, 4) : max * 1.05 || 1]},
    },
    axes: [
      {...axis, size: 26, grid: {show: false}, incrs: [60, 120, 300, 600, 1200, 3600, 10800, 21600, 43200, 86400, 172800], values: (_, times) => times.map((time) => clock(time) === "00:00" ? day(time) : clock(time))},
      {...axis, size: 52, ...(format === seconds && {incrs: DURATIONS}), values: (_, values) => values.map(format)},
    ],
    series: [
      {label: "Time", value: (_, middle) => middle ? period(middle) : "–"},
      ...series.map(([, label, tone], index) => ({
        label,
        stroke: () => colour(tone),
        value: (_, value) => value == null ? "–" : format(value),
        ...(format === count && !index
          ? {paths: uPlot.paths.bars({size: [0.7, 28], radius: 0.15}), width: 0, fill: () => colour(tone), points: {show: false}}
          : {width: 2, fill: () => `${colour(tone)}14`, points: {show: true, size: 4, fill: () => colour(tone), filter: (plot) => [...data.time.keys()].filter((at) => plot.data[index + 1][at])}}),
      })),
    ],
    hooks: {drawAxes: [drawMarks], setLegend: [showLegend]},
  });
  plot.over.addEventListener("click", (event) => listTasks(name, event));
  showLegend(plot);
  return plot;
}

// An update of the page replaces the containers. The plots are kept, with their cursors and hidden series.
function draw() {
  const source = document.getElementById("charts");
  if (!source) return;
  data = JSON.parse(source.dataset.charts);
  // Attach all before measuring any, or the page would be shorter for a moment and lose its scroll position.
  for (const [name, chart] of Object.entries(CHARTS)) {
    plots[name] ??= create(name, chart);
    document.getElementById(`chart-${name}`).append(plots[name].root);
  }
  for (const [name, plot] of Object.entries(plots)) {
    plot.setData([data.time.map((time) => time + data.step / 2), ...CHARTS[name].series.map(([field]) => data[field])]);
    plot.setSize({width: plot.root.parentNode.clientWidth, height: HEIGHT});
  }
}
draw();
addEventListener("resize", draw);
addEventListener("kit-update", draw);
new MutationObserver(draw).observe(document.documentElement, {attributeFilter: ["data-bs-theme"]});
