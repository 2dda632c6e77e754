package io.quipu;

import com.google.protobuf.Message;
import io.grpc.Context;
import io.grpc.MethodDescriptor;
import io.quipu.QuipuException.Conflict;
import io.quipu.v1.ConsumeJoin;
import io.quipu.v1.CreateGroupRequest;
import io.quipu.v1.CreateTopicRequest;
import io.quipu.v1.DescribeGroupRequest;
import io.quipu.v1.Group;
import io.quipu.v1.GroupMode;
import io.quipu.v1.GroupServiceGrpc;
import io.quipu.v1.TopicServiceGrpc;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;

/** Creates topics, groups and queues. */
final class Admin {
  private Admin() {}

  static void createTopic(Connection connection, CreateTopicRequest request, boolean existOk) {
    long timeoutMs = connection.settings.timeoutMs();
    Runnable check = () -> connection.layoutOf(request.getName(), timeoutMs, connection.closed);
    createOnce(connection, TopicServiceGrpc.getCreateTopicMethod(), request, existOk, check);
  }

  static void createGroup(Connection connection, CreateGroupRequest request, boolean existOk) {
    Runnable check = () -> checkGroup(connection, request, connection.closed);
    createOnce(connection, GroupServiceGrpc.getCreateGroupMethod(), request, existOk, check);
  }

  /** Creates a consumer group unless it exists. Looking first needs fewer permissions. */
  static void ensureGroup(Connection connection, ConsumeJoin join, Context signal) {
    CreateGroupRequest.Builder request = NewGroup.named(join.getGroup()).request;
    request.addAllTopics(join.getTopicsList()).setStart(join.getStart());
    try {
      checkGroup(connection, request.build(), signal);
    } catch (QuipuException.NotFound e) {
      createGroup(connection, request.build(), true);
    }
  }

  static void findQueue(Connection connection, String name) {
    var request = DescribeGroupRequest.newBuilder().setGroup(name).build();
    try {
      connection.call(GroupServiceGrpc.getDescribeGroupMethod(), request);
    } catch (QuipuException.NotFound e) {
      String text = "the queue " + name + " does not exist: create it with createQueue";
      throw new QuipuException.NotFound(text, e.reason(), e);
    }
  }

  /** Creates an object. {@code check} succeeds if an existing one can stand for it. */
  private static <I extends Message> void createOnce(
      Connection connection,
      MethodDescriptor<I, ?> method,
      I request,
      boolean existOk,
      Runnable check) {
    AtomicBoolean mayExist = new AtomicBoolean(existOk);
    try {
      // An attempt without a response may have created it.
      long timeoutMs = connection.settings.timeoutMs();
      connection.call(method, request, timeoutMs, connection.closed, () -> mayExist.set(true));
    } catch (QuipuException.AlreadyExists e) {
      if (!mayExist.get()) throw e;
      check.run();
    } catch (QuipuException.PermissionDenied e) {
      if (!mayExist.get()) throw e;
      try {
        // A user who may only use the object runs the same program.
        check.run();
      } catch (QuipuException unusable) {
        throw e;
      }
    }
  }

  private static void checkGroup(Connection connection, CreateGroupRequest wanted, Context signal) {
    String name = wanted.getName();
    var method = GroupServiceGrpc.getDescribeGroupMethod();
    var request = DescribeGroupRequest.newBuilder().setGroup(name).build();
    long timeoutMs = connection.settings.timeoutMs();
    Group group = connection.call(method, request, timeoutMs, signal).getGroup();
    String kind = kindOf(group.getMode());
    if (!kind.equals(kindOf(wanted.getMode()))) {
      String text = name + " exists and is a " + kind + ", not a " + kindOf(wanted.getMode());
      throw new Conflict(text, "", null);
    }
    List<String> topics = wanted.getTopicsList();
    boolean isQueue = wanted.getMode() != GroupMode.GROUP_MODE_ORDERED;
    if (isQueue && !Set.copyOf(topics).equals(Set.copyOf(group.getTopicsList()))) {
      String text = name + " exists and reads " + group.getTopicsList() + ", not " + topics;
      String remedy = "change its topics with `quipu queue subscribe` or `quipu queue unsubscribe`";
      throw new Conflict(text + ": " + remedy, "", null);
    }
    for (String topic : group.getTopicsList()) {
      if (topics.contains(topic)) continue;
      String remedy = "if no member needs it, run `quipu group unsubscribe`";
      Session.LOG.warn("the group {} also reads {}; {}", name, topic, remedy);
    }
  }

  private static String kindOf(GroupMode mode) {
    return switch (mode) {
      case GROUP_MODE_QUEUE -> "queue";
      case GROUP_MODE_KEYED_QUEUE -> "keyed queue";
      default -> "consumer group";
    };
  }
}
