// Call the named function with each list of arguments on stdin, and print the results as JSON.
require("global-jsdom")();
const fs = require("node:fs");
const grafana = require("@grafana/data");
const { parser } = require("@grafana/lezer-traceql");
const { lastValueFrom } = require("rxjs");

const theme = grafana.createTheme();
const replaceVariables = (text) => text;
grafana.standardTransformersRegistry.setInit(() =>
  [...new Set(Object.values(grafana.standardTransformers))].map((item) => ({ id: item.id, transformation: item })),
);
// The Grafana application normally registers these properties.
const fieldConfigRegistry = new grafana.FieldConfigOptionsRegistry(() =>
  ["links", "mappings", "thresholds", "unit"].map((id) => ({
    id,
    path: id,
    process: (value) => value,
    shouldApply: () => true,
  })),
);

function configure(data, fieldConfig) {
  return grafana.applyFieldOverrides({ data, fieldConfig, fieldConfigRegistry, replaceVariables, theme });
}

function isValid(query) {
  const cursor = parser.parse(query).cursor();
  do {
    if (cursor.type.isError) return false;
  } while (cursor.next());
  return true;
}

function statColor({ fieldConfig, options }, values) {
  const frames = values.map((value) => grafana.createDataFrame({ fields: [{ type: "number", values: [+value] }] }));
  const data = configure(frames, fieldConfig);
  const [{ display }] = grafana.getFieldDisplayValues({ ...options, data, fieldConfig, replaceVariables, theme });
  return ["green", "red", "gray"].find((name) => theme.visualization.getColorByName(name) === display.color);
}

async function tableColumns({ fieldConfig, transformations }, fields) {
  const frames = await lastValueFrom(grafana.transformDataFrame(transformations, [grafana.createDataFrame({ fields })]));
  const [frame] = configure(frames, fieldConfig);
  const columns = {};
  for (const field of frame.fields) {
    columns[grafana.getFieldDisplayName(field, frame)] = {
      cells: field.values.map((value) => field.display(value).text),
      links: (field.config.links ?? []).map((link) => link.title),
    };
  }
  return columns;
}

const call = { isValid, statColor, tableColumns }[process.argv[2]];
const inputs = JSON.parse(fs.readFileSync(0, "utf8"));
Promise.all(inputs.map((input) => call(...input))).then((results) => {
  process.stdout.write(JSON.stringify(results), () => process.exit());
});
