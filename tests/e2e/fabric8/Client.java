// Exercises the fabric8 client for Java, with its default settings, against the cluster that KUBECONFIG names.

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

public class Client {
    private static final String NAME = "fabric8";
    private static final int TIMEOUT_SECONDS = 60;

    /** The events of an informer, as text. */
    private static class Events implements ResourceEventHandler<ConfigMap> {
        private final BlockingQueue<String> queue = new LinkedBlockingQueue<>();

        public void onAdd(ConfigMap map) {
            queue.add("added " + map.getData());
        }

        public void onUpdate(ConfigMap old, ConfigMap map) {
            queue.add("updated " + map.getData());
        }

        public void onDelete(ConfigMap map, boolean missed) {
            queue.add((missed ? "missed " : "deleted ") + map.getData());
        }

        void expect(String expected) throws InterruptedException {
            String event = queue.poll(TIMEOUT_SECONDS, TimeUnit.SECONDS);
            if (!expected.equals(event)) {
                throw new AssertionError("expected the event \"" + expected + "\", got " + event);
            }
        }
    }

    private static ConfigMap map(String colour) {
        return new ConfigMapBuilder().withNewMetadata().withName(NAME).endMetadata().addToData("colour", colour).build();
    }

    public static void main(String[] arguments) throws Exception {
        try (KubernetesClient client = new KubernetesClientBuilder().build()) {
            var maps = client.configMaps().inNamespace("default");
            var events = new Events();
            // The informer watches over WebSocket. It has started once the handshake is complete.
            var informer = maps.withField("metadata.name", NAME).runnableInformer(0).addEventHandler(events);
            informer.start().toCompletableFuture().get(TIMEOUT_SECONDS, TimeUnit.SECONDS);

            maps.resource(map("red")).create();
            events.expect("added {colour=red}");
            maps.withName(NAME).edit(old -> new ConfigMapBuilder(old).addToData("colour", "green").build());
            events.expect("updated {colour=green}");
            maps.resource(map("blue")).forceConflicts().serverSideApply();
            events.expect("updated {colour=blue}");
            // Waiting for the deletion starts another watch.
            maps.withName(NAME).withTimeout(TIMEOUT_SECONDS, TimeUnit.SECONDS).delete();
            events.expect("deleted {colour=blue}");
        }
    }
}
