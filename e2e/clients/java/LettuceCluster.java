import io.lettuce.core.RedisURI;
import io.lettuce.core.SslOptions;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import java.io.File;
import java.io.OutputStream;
import java.time.Duration;
import java.util.Arrays;

/** Writes through Lettuce's cluster client until stdin is closed. See ../README.md for arguments and output. */
public final class LettuceCluster {
  private LettuceCluster() {}

  public static void main(String[] arguments) throws Exception {
    var caFile = System.getenv("KV_CA_FILE");
    var places = Arrays.stream(arguments[0].split(",")).map(address -> {
      var place = RedisURI.create("redis://" + address);
      place.setSsl(caFile != null);
      place.setUsername(System.getenv("KV_USER"));
      if (!arguments[2].isEmpty()) {
        place.setPassword(arguments[2].toCharArray());
      }
      return place;
    });
    var options = ClusterClientOptions.builder();
    if (caFile != null) {
      options.sslOptions(SslOptions.builder().trustManager(new File(caFile)).build());
    }
    if (System.getenv("KV_PATIENT") != null) {
      options.topologyRefreshOptions(ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(5)).build());
    }
    var client = RedisClusterClient.create(places.toList());
    client.setOptions(options.build());
    var commands = client.connect().async();
    var writer = new Thread(() -> {
      for (var next = 0; ; next++) {
        var number = next;
        commands.set("LettuceCluster:" + number, String.valueOf(number)).whenComplete((reply, error) ->
            System.out.println(error == null ? "ok " + number : "error " + number + " " + error));
        try {
          Thread.sleep(20);
        } catch (InterruptedException error) {
          return;
        }
      }
    });
    writer.start();
    System.in.transferTo(OutputStream.nullOutputStream());
    System.exit(0);
  }
}
