package quipu

import (
	"context"
	"log/slog"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	pb "quipu/v1"
)

// connectInMemory returns a client of a scripted node, for a test in the virtual time of synctest.
// The caller has registered the services of the node, except for the topology.
func connectInMemory(t *testing.T, node *grpc.Server, options ...Option) *Client {
	pb.RegisterClusterServiceServer(node, scriptedTopology{})
	listener := bufconn.Listen(64 << 10)
	go node.Serve(listener)
	t.Cleanup(node.Stop)
	config := &config{
		timeout: 30 * time.Second,
		logger:  slog.New(slog.DiscardHandler),
		dialer: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		},
	}
	for _, option := range options {
		option(config)
	}
	client, err := connect(t.Context(), config, []string{"127.0.0.1:1"})
	if err != nil {
		t.Fatal(err)
	}
	// The tests check their deliveries themselves.
	t.Cleanup(func() { _ = client.Close(context.Background()) })
	return client
}

// scriptedTopology has every topic, with one partition.
type scriptedTopology struct {
	pb.UnimplementedClusterServiceServer
}

func (scriptedTopology) GetTopology(
	context.Context, *pb.GetTopologyRequest,
) (*pb.GetTopologyResponse, error) {
	topic := &pb.TopicTopology{Id: "id", Partitions: []*pb.PartitionLeader{{}}}
	return &pb.GetTopologyResponse{Topics: []*pb.TopicTopology{topic}}, nil
}
