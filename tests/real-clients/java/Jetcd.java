import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchResponse;
import java.io.File;

/**
 * Watches a key or keeps a lease with jetcd. `tests/tests/long/real/clients/tasks.rs` describes the
 * tasks, the variables and the output.
 */
final class Jetcd {
  private Jetcd() {}

  public static void main(String[] arguments) throws Exception {
    Client client = connect();
    switch (arguments[0]) {
      case "watch" -> {
        WatchOption option = WatchOption.builder().withCreateNotify(true).build();
        client.getWatchClient().watch(bytes(arguments[1]), option, Jetcd::watched, Jetcd::failed);
      }
      case "lease" -> {
        long id = client.getLeaseClient().grant(Long.parseLong(arguments[1])).get().getID();
        Observers.Builder<LeaseKeepAliveResponse> observer = Observers.builder();
        observer.onNext(renewal -> System.out.println("renewed")).onError(Jetcd::failed);
        client.getLeaseClient().keepAlive(id, observer.build());
        System.out.println("ready");
      }
      default -> throw new IllegalArgumentException("unknown task");
    }
    Thread.currentThread().join();
  }

  private static Client connect() throws Exception {
    ClientBuilder builder = Client.builder().endpoints(System.getenv("ENDPOINTS"));
    builder.sslContext(tls -> tls.trustManager(file("CACERT")).keyManager(file("CERT"), file("KEY")));
    // The default is not a host name, so no certificate has it.
    builder.authority("localhost");
    if (System.getenv("LOGIN") != null) {
      builder.user(bytes(System.getenv("LOGIN"))).password(bytes(System.getenv("PASSWORD")));
    }
    return builder.build();
  }

  private static void watched(WatchResponse response) {
    if (response.isCreatedNotify()) {
      System.out.println("ready");
    }
    response.getEvents().forEach(event -> System.out.println("event " + event.getKeyValue().getModRevision()));
  }

  private static void failed(Throwable error) {
    System.out.println("error: " + error.getMessage());
  }

  private static File file(String variable) {
    return new File(System.getenv(variable));
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }
}
