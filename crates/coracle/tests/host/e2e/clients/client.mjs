// Exercises a cluster with the official JavaScript client. Arguments: kubeconfig, namespace, image.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { PassThrough, Readable } from 'node:stream';
import { text } from 'node:stream/consumers';
import { finished } from 'node:stream/promises';
import * as k8s from '@kubernetes/client-node';

const [kubeconfig, namespace, image] = process.argv.slice(2);
const config = new k8s.KubeConfig();
config.loadFromFile(kubeconfig);
const core = config.makeApiClient(k8s.CoreV1Api);
const objects = k8s.KubernetesObjectApi.makeApiClient(config);

// Deadline for the whole script.
setTimeout(() => {
  console.error('timed out');
  process.exit(1);
}, 180_000).unref();

// Watches an object until its condition is True.
function until(path, name, condition) {
  return new Promise((resolve, reject) => {
    const watch = new k8s.Watch(config).watch(path, { fieldSelector: `metadata.name=${name}` }, async (_, object) => {
      if (!object.status?.conditions?.some(({ type, status }) => type === condition && status === 'True')) return;
      resolve();
      (await watch).abort();
    }, (error) => reject(error ?? new Error(`the watch of ${name} ended`)));
  });
}

async function assertRejected(request, code, reason) {
  const error = await request.then(() => assert.fail(`expected ${reason}`), (error) => error);
  assert.equal(error.code, code, error.message);
  assert.equal(JSON.parse(error.body).reason, reason);
}

// Objects, and every kind of patch.
const created = await core.createNamespacedConfigMap({ namespace, body: { metadata: { generateName: 'made-' }, data: { a: '1' } } });
const { name } = created.metadata;
assert.match(name, /^made-.{5}$/);
const patch = (body, type) => core.patchNamespacedConfigMap({ name, namespace, body }, k8s.setHeaderOptions('Content-Type', type));
await patch([{ op: 'add', path: '/data/b', value: '2' }], k8s.PatchStrategy.JsonPatch);
await patch({ data: { a: null } }, k8s.PatchStrategy.MergePatch);
const patched = await patch({ data: { c: '3' } }, k8s.PatchStrategy.StrategicMergePatch);
assert.deepEqual(patched.data, { b: '2', c: '3' });
await assertRejected(core.replaceNamespacedConfigMap({ name, namespace, body: created }), 409, 'Conflict');
await assertRejected(core.readNamespacedConfigMap({ name: 'nope', namespace }), 404, 'NotFound');
await assertRejected(core.createNamespacedConfigMap({ namespace, body: { metadata: { name: 'Wrong' } } }), 422, 'Invalid');

// Server-side apply: taking another manager's field requires force.
const apply = (manager, value, force) => objects.patch(
  { apiVersion: 'v1', kind: 'ConfigMap', metadata: { name: 'applied', namespace }, data: { key: value } },
  undefined, undefined, manager, force, k8s.PatchStrategy.ServerSideApply);
await apply('one', 'first', false);
await assertRejected(apply('two', 'second', false), 409, 'Conflict');
assert.equal((await apply('two', 'second', true)).data.key, 'second');

// An informer sees existing objects and later changes.
const seen = [];
const informer = k8s.makeInformer(config, `/api/v1/namespaces/${namespace}/configmaps`,
  () => core.listNamespacedConfigMap({ namespace, labelSelector: 'seen=yes' }), 'seen=yes');
const deleted = new Promise((resolve, reject) => {
  informer.on('add', (object) => seen.push(['add', object.metadata.name]));
  informer.on('update', (object) => seen.push(['update', object.metadata.name]));
  informer.on('delete', resolve);
  informer.on('error', reject);
});
const labelled = (name) => ({ metadata: { name, labels: { seen: 'yes' } } });
await core.createNamespacedConfigMap({ namespace, body: labelled('before') });
await informer.start();
await core.createNamespacedConfigMap({ namespace, body: labelled('after') });
await core.replaceNamespacedConfigMap({ name: 'after', namespace, body: { ...labelled('after'), data: { a: '1' } } });
await core.deleteNamespacedConfigMap({ name: 'after', namespace });
assert.equal((await deleted).data.a, '1');
assert.deepEqual(seen, [['add', 'before'], ['add', 'after'], ['update', 'after']]);
await informer.stop();

// A custom resource.
const group = `${namespace}.example.com`;
const extensions = config.makeApiClient(k8s.ApiextensionsV1Api);
const crdName = `gadgets.${group}`;
await extensions.createCustomResourceDefinition({ body: {
  metadata: { name: crdName },
  spec: {
    group, scope: 'Namespaced', names: { plural: 'gadgets', singular: 'gadget', kind: 'Gadget', listKind: 'GadgetList' },
    versions: [{ name: 'v1', served: true, storage: true, schema: { openAPIV3Schema: {
      type: 'object', properties: { size: { type: 'integer', _default: 7, maximum: 9 } } } } }],
  },
} });
await until('/apis/apiextensions.k8s.io/v1/customresourcedefinitions', crdName, 'Established');
const custom = config.makeApiClient(k8s.CustomObjectsApi);
const gadgets = { group, version: 'v1', namespace, plural: 'gadgets' };
const gadget = (name, size) => ({ apiVersion: `${group}/v1`, kind: 'Gadget', metadata: { name }, size });
assert.equal((await custom.createNamespacedCustomObject({ ...gadgets, body: gadget('one') })).size, 7);
await assertRejected(custom.createNamespacedCustomObject({ ...gadgets, body: gadget('two', 10) }), 422, 'Invalid');
assert.equal((await custom.listNamespacedCustomObject(gadgets)).items.length, 1);
await extensions.deleteCustomResourceDefinition({ name: crdName });

// Pod logs, exec and port-forward.
await core.createNamespacedPod({ namespace, body: {
  metadata: { name: 'box' },
  spec: { terminationGracePeriodSeconds: 0, containers: [{
    name: 'main', image, readinessProbe: { httpGet: { port: 8080, path: '/' }, periodSeconds: 1 }, command: ['sh', '-c',
      'echo hello from javascript; mkdir /www; echo a page > /www/index.html; exec httpd -f -p 8080 -h /www'],
  }] },
} });
await until(`/api/v1/namespaces/${namespace}/pods`, 'box', 'Ready');
const log = new PassThrough();
await new k8s.Log(config).log(namespace, 'box', 'main', log, { follow: true });
assert.equal(String(await once(log, 'data')), 'hello from javascript\n');
const output = new PassThrough();
const status = new Promise((resolve, reject) => {
  new k8s.Exec(config).exec(namespace, 'box', 'main', ['sh', '-c', 'cat; exit 3'], output, null, Readable.from(['typed']), false, resolve)
    .catch(reject);
});
assert.equal(await text(output), 'typed');
assert.deepEqual((await status).details.causes, [{ reason: 'ExitCode', message: '3' }]);
const request = new PassThrough();
const response = new PassThrough();
const tunnel = await new k8s.PortForward(config).portForward(namespace, 'box', [8080], response, null, request);
tunnel.on('close', () => response.end());
request.write('GET / HTTP/1.0\r\n\r\n');
assert.match(await text(response), /^HTTP\/1.[01] 200 OK\r\n[^]*a page\n$/);

// A followed log ends when the pod is deleted.
await core.deleteNamespacedPod({ name: 'box', namespace });
await finished(log.resume());
console.log('good');
