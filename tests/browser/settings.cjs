// Certificates, alert receivers, a backup, a backend machine, a node and the report, by keyboard only.
"use strict";
const fs = require("node:fs");
const { URL1, check, choose, open, picture, tabToName } = require("./lib.cjs");

const { BLOG, TRUST, HOOK, PASSWORD } = process.env;

module.exports = async ({ alice, traffic }) => {
  const type = async (name, text) => { await tabToName(alice, name); await alice.keyboard.type(text); };
  const says = (text) => alice.getByText(text).first().waitFor();

  await alice.goto(URL1);
  await open(alice, "Certificates");
  await picture(alice, "certificates", { fullPage: true });
  await type("Name", "blog");
  await choose(alice, "File", BLOG);
  await open(alice, "Review the change…");
  await says("The certificate is valid for blog.example");
  await picture(alice, "certificate-effect");
  await open(alice, "Add the certificate");
  await says("The certificate blog is installed.");
  check(true, "a certificate is added, and its effect is shown first");
  await open(alice, "blog");
  await picture(alice, "certificate", { fullPage: true });
  await open(alice, "Remove…");
  await open(alice, "Remove the certificate");
  await says("The certificate blog is removed.");
  check(true, "a certificate is removed");

  await open(alice, "Alerts");
  await type("Name", "pager");
  await type("URL", HOOK);
  await choose(alice, "CA certificate (optional)", TRUST);
  await open(alice, "Add the receiver");
  await says("The receiver pager is saved.");
  await picture(alice, "receivers", { fullPage: true });
  await open(alice, "Send a test to pager");
  await says("The test alert was sent to pager.");
  await open(alice, "Remove pager");
  await open(alice, "Remove the receiver");
  await says("The receiver pager is removed.");
  check(true, "an alert receiver is added, tested and removed");

  await open(alice, "Backup");
  await type("Your password", PASSWORD);
  await type("Passphrase for the backup", PASSWORD);
  await type("Repeat the passphrase", PASSWORD);
  await picture(alice, "backup");
  const download = alice.waitForEvent("download");
  await alice.keyboard.press("Enter");
  const file = await download;
  const begin = fs.readFileSync(await file.path()).subarray(0, 17).toString();
  check(begin === "komainu backup 1\n" && /^lb1-\d{4}-\d\d-\d\d\.backup$/.test(file.suggestedFilename()), "a backup is downloaded");

  traffic.hangUp();
  await alice.goto(URL1);
  await type("Search services, backends, hosts and addresses", "192.0.2.13");
  const loaded = alice.waitForEvent("load");
  await alice.keyboard.press("Enter");
  await loaded;
  await open(alice, "Machine 192.0.2.13 in all its services");
  await says("The machine is in use");
  await picture(alice, "machine");
  await open(alice, "Drain…");
  await picture(alice, "machine-effect", { fullPage: true });
  await open(alice, "Drain the machine");
  await says("The machine can be stopped.");
  await picture(alice, "machine-free");
  check(true, "a machine is drained in all its services, and its page says when it can be stopped");
  await open(alice, "Enable…");
  await open(alice, "Enable the machine");
  await says("192.0.2.13 is enabled in all its services.");

  await open(alice, "Overview");
  await open(alice, "lb2");
  await says("Recent log messages");
  check(await alice.getByText("HAProxy", { exact: true }).isVisible(), "a node's page shows its software and its log");
  await picture(alice, "node", { fullPage: true });

  await open(alice, "Overview");
  await open(alice, "Report…");
  await says("Traffic and errors");
  await picture(alice, "report", { fullPage: true });
  await open(alice, "shop");
  await says("Report for shop");
  await picture(alice, "report-service", { fullPage: true });
  check(true, "the report covers the cluster and each service");
};
