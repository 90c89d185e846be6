import io.kubernetes.client.Exec;
import io.kubernetes.client.PortForward;
import io.kubernetes.client.openapi.apis.CoreV1Api;
import io.kubernetes.client.util.Config;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.List;

/** Uses the Deployment web through the official Java client. */
public class Client {
    public static void main(String[] arguments) throws Exception {
        var client = Config.defaultClient();
        var pods = new CoreV1Api(client).listNamespacedPod(System.getenv("NAMESPACE")).execute().getItems();
        expect(2, pods.size());
        var pod = pods.get(0);

        var process = new Exec(client).exec(pod, new String[] {"sh", "-c", "hostname; exit 7"}, false);
        expect(pod.getMetadata().getName(), process.inputReader().readLine());
        expect(7, process.waitFor());

        var forward = new PortForward(client).forward(pod, List.of(8080));
        forward.getOutboundStream(8080).write("GET / HTTP/1.0\r\n\r\n".getBytes());
        forward.getOutboundStream(8080).flush();
        expect("HTTP/1.1 200 OK", new BufferedReader(new InputStreamReader(forward.getInputStream(8080))).readLine());
        System.exit(0);
    }

    static void expect(Object expected, Object found) {
        if (!expected.equals(found)) {
            System.err.println("expected " + expected + ", found " + found);
            System.exit(1);
        }
    }
}
