package io.quipu;

import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.quipu.QuipuException.PermissionDenied;
import io.quipu.QuipuException.Unavailable;
import io.quipu.v1.ClusterServiceGrpc;
import io.quipu.v1.GetTopologyRequest;
import io.quipu.v1.GetTopologyResponse;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * Chooses the node for the next call. After a failure, it asks all nodes at once, each on a new
 * link, and keeps the first that serves applications. Asking them in turn would take seconds for
 * each node of a cluster that has gone silent.
 */
final class Nodes {
  private static final long ASK_TIMEOUT_MS = 3_000;
  /** A new JVM with a share of a core needs seconds for its first handshake. */
  private static final long FIRST_ASK_TIMEOUT_MS = 10_000;
  /** The time by which the other nodes are asked before the one that has failed. */
  private static final long HEAD_START_MS = 250;

  private final Settings settings;
  private final Clock clock;
  private final Context closed;
  private Link current;
  private long chosenAt;
  private Search search;
  private String failedAddress = "";
  /** Null until a node has accepted the client. */
  private volatile GetTopologyResponse topology;

  Nodes(Settings settings, Context closed) {
    this.settings = settings;
    this.clock = settings.clock();
    this.closed = closed;
  }

  boolean hasConnected() {
    return topology != null;
  }

  /** Returns the link for the next call. Concurrent callers share one search for it. */
  Link link(long timeoutMs, Context signal) {
    CompletableFuture<Link> found;
    synchronized (this) {
      if (current != null && current.isConnected()) return current;
      disconnect();
      if (search == null) search = new Search();
      found = search.result.copy();
    }
    Context.CancellationListener giveUp = _ -> found.complete(null);
    signal.addListener(giveUp, Runnable::run);
    try {
      Link link = Clock.within(found, timeoutMs);
      if (link != null) return link;
      throw Errors.unavailable("none of " + settings.addresses() + " has answered");
    } finally {
      signal.removeListener(giveUp);
    }
  }

  String token() {
    try {
      return settings.login().readToken();
    } catch (RuntimeException e) {
      String text = "cannot get the token: " + e.getMessage();
      // The file or the issuer of a token that has worked is probably back soon.
      throw hasConnected() ? new Unavailable(text, "", e) : new PermissionDenied(text, "", e);
    }
  }

  /** Learns the addresses of nodes that were added, for the time when the present one fails. */
  void noteTopology(GetTopologyResponse latest) {
    topology = latest;
  }

  /** Gives up a link if another node, or a renewed certificate, may do better. */
  synchronized void noteFailure(Link link, QuipuException error) {
    if (link != current || !(error.isTemporary() || error.reason().equals("INVALID_TOKEN"))) return;
    // Many calls that fail for one reason must not cause as many handshakes.
    if (error.reason().isEmpty() || clock.now() - chosenAt > 1_000) disconnect();
  }

  /** Asks on a new link, because the answer would wait behind the records on a busy one. */
  boolean isAlive(String address) {
    try {
      ask(address, closed).link.close();
      return true;
    } catch (QuipuException e) {
      return !e.reason().isEmpty();
    }
  }

  private void disconnect() {
    if (current == null) return;
    Link former = current;
    current = null;
    failedAddress = former.address;
    former.close();
  }

  private Answer ask(String address, Context signal) {
    String token = token();
    Link link;
    try {
      link = new Link(address, this, settings);
    } catch (RuntimeException e) {
      String text = "cannot connect to " + address + ": " + e.getMessage();
      // A certificate and its key do not match while they are being renewed.
      throw hasConnected() ? Errors.unavailable(text) : Errors.invalid(text);
    }
    try {
      var method = ClusterServiceGrpc.getGetTopologyMethod();
      var request = GetTopologyRequest.getDefaultInstance();
      long timeoutMs = hasConnected() ? ASK_TIMEOUT_MS : FIRST_ASK_TIMEOUT_MS;
      return new Answer(link, link.unary(method, request, token, timeoutMs, signal));
    } catch (QuipuException e) {
      link.close();
      if (!e.isTemporary() || !e.reason().isEmpty()) throw e;
      throw new Unavailable("cannot connect to " + e.getMessage(), "", e);
    }
  }

  private record Answer(Link link, GetTopologyResponse topology) {}

  /** One round of questions. Its fields belong to the lock of {@link Nodes}. */
  private final class Search {
    final CompletableFuture<Link> result = new CompletableFuture<>();
    private final CancellableContext ended = closed.withCancellation();
    /** The errors of the addresses that the user has given. */
    private final List<QuipuException> errors = new ArrayList<>();
    private int unanswered;

    Search() {
      Set<String> known = new HashSet<>(settings.addresses());
      if (topology != null) topology.getNodesList().forEach(node -> known.add(node.getAddress()));
      List<String> addresses = new ArrayList<>(known);
      // Otherwise, all clients would prefer the same node.
      Collections.shuffle(addresses);
      unanswered = addresses.size();
      for (String address : addresses) {
        long delayMs = address.equals(failedAddress) && unanswered > 1 ? HEAD_START_MS : 0;
        clock.start(() -> offer(address, delayMs));
      }
    }

    private void offer(String address, long delayMs) {
      boolean isGiven = settings.addresses().contains(address);
      QuipuException error = Errors.unavailable("the client is closed");
      try {
        if (clock.sleep(delayMs, ended) && accept(ask(address, ended), isGiven)) ended.cancel(null);
      } catch (QuipuException e) {
        error = e;
      }
      synchronized (Nodes.this) {
        if (isGiven) errors.add(error);
        if (--unanswered > 0 || search != this) return;
        search = null;
        Comparator<QuipuException> tellingFirst =
            Comparator.comparing(QuipuException::isTemporary)
                .thenComparing(it -> it.reason().isEmpty());
        result.completeExceptionally(Collections.min(errors, tellingFirst));
      }
    }

    private boolean accept(Answer answer, boolean isGiven) {
      synchronized (Nodes.this) {
        // Behind NAT, an advertised address can belong to another cluster.
        boolean isOurs = isGiven || answer.topology.getClusterId().equals(topology.getClusterId());
        if (search != this || !isOurs) {
          answer.link.close();
          return false;
        }
        search = null;
        topology = answer.topology;
        current = answer.link;
        chosenAt = clock.now();
        clock.start(() -> answer.link.watch(closed));
        return result.complete(current);
      }
    }
  }
}
