import java.io.InputStream;
import java.net.URI;
import java.util.List;
import java.util.concurrent.TimeUnit;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.Network;
import org.testcontainers.containers.output.WaitingConsumer;
import org.testcontainers.containers.wait.strategy.Wait;
import org.testcontainers.images.builder.ImageFromDockerfile;
import org.testcontainers.images.builder.Transferable;
import org.testcontainers.lifecycle.Startables;

/** Uses the Docker API as a project's tests do with Testcontainers: builds an image and starts containers in parallel. */
public final class Main {
    private static final String DOCKERFILE = "FROM busybox\nCMD httpd -h /www && echo listening && sleep 600\n";

    /** A web server whose page is its name. */
    private static final class Server extends GenericContainer<Server> {
        final String name;

        Server(String image, String name) {
            super(image);
            this.name = name;
            withExposedPorts(80).withCopyToContainer(Transferable.of(name), "/www/index.html");
            waitingFor(Wait.forLogMessage("listening\n", 1));
        }

        /** The library does the same after {@code exposeHostPorts}, which needs the image of an SSH server. */
        @Override
        protected void containerIsCreated(String id) {
            String bridge = dockerClient.inspectNetworkCmd().withNetworkId("bridge").exec().getId();
            dockerClient.connectToNetworkCmd().withContainerId(id).withNetworkId(bridge).exec();
        }
    }

    public static void main(String[] arguments) throws Exception {
        String image = new ImageFromDockerfile().withFileFromString("Dockerfile", DOCKERFILE).get();
        WaitingConsumer log = new WaitingConsumer();
        try (Network network = Network.newNetwork();
                Server plain = new Server(image, "plain").withLogConsumer(log);
                Server front = new Server(image, "front").withNetwork(network);
                Server back = new Server(image, "back").withNetwork(network).withNetworkAliases("back")) {
            Startables.deepStart(plain, front, back).join();
            for (Server server : List.of(plain, front, back)) {
                URI address = URI.create("http://" + server.getHost() + ":" + server.getMappedPort(80));
                try (InputStream page = address.toURL().openStream()) {
                    expect(new String(page.readAllBytes()), server.name);
                }
            }

            var result = front.execInContainer("sh", "-c", "wget -qO- http://back/; exit 3");
            expect(result.getExitCode() + " " + result.getStdout(), "3 back");
            expect(back.copyFileFromContainer("/www/index.html", file -> new String(file.readAllBytes())), "back");

            plain.execInContainer("sh", "-c", "echo later >/proc/1/fd/1");
            log.waitUntil(frame -> frame.getUtf8String().equals("later\n"), 2, TimeUnit.MINUTES);
        }
    }

    private static void expect(String actual, String expected) {
        if (!actual.equals(expected)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }
}
