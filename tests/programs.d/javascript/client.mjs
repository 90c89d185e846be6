// Uses the Deployment web through the official JavaScript client.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:net";
import { PassThrough } from "node:stream";
import { CoreV1Api, Exec, KubeConfig, PortForward, makeInformer } from "@kubernetes/client-node";

const namespace = process.env.NAMESPACE;
const config = new KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(CoreV1Api);

const informer = makeInformer(config, `/api/v1/namespaces/${namespace}/pods`, () => core.listNamespacedPod({ namespace }));
await informer.start();
const names = informer.list().map((pod) => pod.metadata.name);
assert.equal(names.length, 2);

const output = new PassThrough();
const status = await new Promise((done) => new Exec(config).exec(namespace, names[0], "web", ["hostname"], output, null, null, false, done));
assert.equal(status.status, "Success");
assert.equal(String(output.read()).trim(), names[0]);

const server = createServer((socket) => new PortForward(config).portForward(namespace, names[0], [8080], socket, null, socket));
await once(server.listen(0, "127.0.0.1"), "listening");
const answer = await fetch(`http://127.0.0.1:${server.address().port}`);
assert.equal((await answer.text()).trim(), `web:1 ${names[0]}`);

const deleted = new Promise((done) => informer.on("delete", done));
await core.deleteNamespacedPod({ namespace, name: names[1] });
assert.equal((await deleted).metadata.name, names[1]);
process.exit(0);
