package orders;

import io.grpc.Attributes;
import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.StatusOr;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Arrays;

/** Lets a channel connect to the first node that answers: {@code quipu:///HOST:PORT,HOST:PORT}. */
final class NodeResolver extends NameResolverProvider {
    @Override
    public String getDefaultScheme() {
        return "quipu";
    }

    @Override
    protected boolean isAvailable() {
        return true;
    }

    @Override
    protected int priority() {
        return 5;
    }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        var nodes = Arrays.stream(target.getPath().substring(1).split(","))
                .map(node -> URI.create("//" + node))
                .map(node -> new EquivalentAddressGroup(
                        new InetSocketAddress(node.getHost(), node.getPort()),
                        // TLS verifies each node under its own name.
                        Attributes.newBuilder().set(EquivalentAddressGroup.ATTR_AUTHORITY_OVERRIDE,
                                node.getAuthority()).build()))
                .toList();
        return new NameResolver() {
            @Override
            public String getServiceAuthority() {
                return "quipu";
            }

            @Override
            public void start(Listener2 listener) {
                listener.onResult(ResolutionResult.newBuilder()
                        .setAddressesOrError(StatusOr.fromValue(nodes)).build());
            }

            @Override
            public void shutdown() {}
        };
    }
}
