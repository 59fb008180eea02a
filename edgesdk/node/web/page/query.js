// The SQL form of the recordings page: a table, a chart and a CSV download of a query's result.

import { chart } from "/chart.js";
import { element } from "/common.js";
import { jsonPost, postJson, save } from "/recordings.js";

const SHOWN_ROWS = 500;

function tableRow(cells, tag) {
  const row = element("tr");
  row.append(...cells.map((value) => element(tag, "", value !== null && typeof value === "object" ? JSON.stringify(value) : value ?? "")));
  return row;
}

export function queryForm(section) {
  const [sql, run, csv, status, table] = ["#sql", "#run", "#csv", "#asked", ".scroll"].map((one) => section.querySelector(one));
  let answered = ""; // the statement whose result is displayed

  async function ask() {
    const began = Date.now();
    sql.value = sql.value.trim() ? sql.value : sql.placeholder;
    const statement = sql.value;
    const clock = setInterval(() => { status.textContent = `running, ${Math.round((Date.now() - began) / 1000)} s`; }, 500);
    run.disabled = true;
    try {
      const { columns, rows, truncated, warnings } = await postJson("/past/query", statement);
      const facts = [`${rows.length} ${rows.length === 1 ? "row" : "rows"} in ${Number(((Date.now() - began) / 1000).toFixed(1))} s`];
      if (rows.length > SHOWN_ROWS) facts.push(`the table shows the first ${SHOWN_ROWS}`);
      if (truncated) facts.push("further rows are cut off: use edgesdk query --csv for all of them");
      status.textContent = [...facts, ...warnings].join("; ");
      table.querySelector("thead").replaceChildren(tableRow(columns, "th"));
      table.querySelector("tbody").replaceChildren(...rows.slice(0, SHOWN_ROWS).map((row) => tableRow(row, "td")));
      table.hidden = csv.hidden = false;
      answered = statement;
      chart(section.querySelector("#chart"), columns, rows);
    } catch (error) {
      status.textContent = error.message;
      table.hidden = csv.hidden = true; // they are of another statement
      chart(section.querySelector("#chart"), [], []);
    }
    clearInterval(clock);
    run.disabled = false;
  }

  async function download() {
    csv.disabled = true;
    try {
      const answer = await fetch("/past/query.csv", jsonPost(answered));
      if (!answer.ok) throw new Error((await answer.text()).trim());
      const url = URL.createObjectURL(await answer.blob());
      save(url, "query.csv");
      setTimeout(() => URL.revokeObjectURL(url), 60e3);
    } catch (error) {
      status.textContent = error.message;
    }
    csv.disabled = false;
  }

  run.addEventListener("click", ask);
  csv.addEventListener("click", download);
  sql.addEventListener("keydown", (event) => { if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) ask(); });
}
