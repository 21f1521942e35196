import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.Config;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.KubernetesClientException;
import io.fabric8.kubernetes.client.dsl.ContainerResource;
import io.fabric8.kubernetes.client.dsl.PodResource;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.File;
import java.net.InetAddress;
import java.net.Proxy;
import java.net.URI;
import java.util.Arrays;
import java.util.Objects;
import java.util.Queue;
import java.util.Random;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/**
 * Uses fabric8's writes, informers and streams, on a pod that tests/host/pods/clients.rs has started.
 *
 * <p>Usage: fabric8 KUBECONFIG NAMESPACE POD
 */
final class Main {
    private static final int TIMEOUT_MILLIS = 120_000;

    public static void main(String[] arguments) throws Exception {
        Config config = Config.fromKubeconfig(new File(arguments[0]));
        config.setNamespace(arguments[1]);
        config.setConnectionTimeout(TIMEOUT_MILLIS);
        config.setRequestTimeout(TIMEOUT_MILLIS);
        // A retry would hide a failed request.
        config.setRequestRetryBackoffLimit(0);

        try (KubernetesClient client = new KubernetesClientBuilder().withConfig(config).build()) {
            informerSeesWrites(client);

            PodResource pod = client.pods().withName(arguments[2]);
            expect("the log", pod.inContainer("early").getLog(), "early\n");
            execPassesStreamsAndExitCode(pod.inContainer("web"));
            copiesFile(pod.inContainer("web"));
            forwardsPort(pod, arguments[2]);
        }
    }

    private static void informerSeesWrites(KubernetesClient client) throws Exception {
        ConfigMap settings = new ConfigMapBuilder()
                .withNewMetadata().withName("settings").endMetadata()
                .addToData("step", "applied")
                .build();
        var resource = client.configMaps().withName("settings");
        var events = new LinkedBlockingQueue<String>();

        try (var informer = resource.inform(new Recorder(events))) {
            ConfigMap applied = client.resource(settings).serverSideApply();
            expect("the event", events.poll(TIMEOUT_MILLIS, TimeUnit.MILLISECONDS), "added: applied");

            resource.edit(current -> current.edit().addToData("step", "edited").build());
            expect("the event", events.poll(TIMEOUT_MILLIS, TimeUnit.MILLISECONDS), "updated: edited");

            try {
                client.resource(applied).update();
                throw new AssertionError("a stale update has succeeded");
            } catch (KubernetesClientException error) {
                expect("a stale update", error.getStatus().getReason(), "Conflict");
            }

            resource.delete();
            expect("the event", events.poll(TIMEOUT_MILLIS, TimeUnit.MILLISECONDS), "deleted: edited");
            expect("the cache is empty", informer.getStore().list().isEmpty(), true);
        }
    }

    private static void execPassesStreamsAndExitCode(ContainerResource container) throws Exception {
        var stdout = new ByteArrayOutputStream();
        var stderr = new ByteArrayOutputStream();
        var streams = container.redirectingInput().writingOutput(stdout).writingError(stderr);

        try (var exec = streams.exec("sh", "-c", "head -1; echo done >&2; exit 7")) {
            exec.getInput().write("typed\n".getBytes());
            exec.getInput().flush();
            expect("the exit code", exec.exitCode().get(TIMEOUT_MILLIS, TimeUnit.MILLISECONDS), 7);
        }
        expect("stdout", stdout.toString(), "typed\n");
        expect("stderr", stderr.toString(), "done\n");
    }

    /** fabric8 ends an upload by closing the connection, and then compares the file's size. */
    private static void copiesFile(ContainerResource container) throws Exception {
        byte[] content = new byte[300_000];
        new Random(0).nextBytes(content);
        expect("the upload", container.file("/tmp/copy").upload(new ByteArrayInputStream(content)), true);

        try (var download = container.file("/tmp/copy").read()) {
            expect("the download is the upload", Arrays.equals(download.readAllBytes(), content), true);
        }
    }

    private static void forwardsPort(PodResource pod, String name) throws Exception {
        try (var forward = pod.portForward(8080, InetAddress.getByName("127.0.0.1"), 0)) {
            URI location = URI.create("http://127.0.0.1:" + forward.getLocalPort() + "/hostname");
            var connection = location.toURL().openConnection(Proxy.NO_PROXY);
            connection.setReadTimeout(TIMEOUT_MILLIS);
            expect("the forwarded response", new String(connection.getInputStream().readAllBytes()), name + "\n");
        }
    }

    private static void expect(String what, Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) {
            throw new AssertionError(what + ": got " + actual + ", expected " + expected);
        }
    }

    /** Puts a line for each of an informer's events into a queue. */
    private record Recorder(Queue<String> events) implements ResourceEventHandler<ConfigMap> {
        @Override
        public void onAdd(ConfigMap added) {
            events.add("added: " + added.getData().get("step"));
        }

        @Override
        public void onUpdate(ConfigMap old, ConfigMap updated) {
            events.add("updated: " + updated.getData().get("step"));
        }

        @Override
        public void onDelete(ConfigMap deleted, boolean isFinalStateUnknown) {
            events.add("deleted: " + deleted.getData().get("step"));
        }
    }
}
