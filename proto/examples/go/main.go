// Command orders is a producer without duplicates, and a member of a consumer group. See
// ../README.md.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "orders/quipu/v1"
)

func connect(servers string) (*grpc.ClientConn, error) {
	var state resolver.State
	for server := range strings.SplitSeq(servers, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: server, ServerName: server})
	}
	nodes := manual.NewBuilderWithScheme("quipu")
	nodes.InitialState(state)
	// With these pings, the client leaves a frozen node after 12 seconds. Go allows no shorter
	// interval.
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}
	options := []grpc.DialOption{grpc.WithResolvers(nodes), grpc.WithKeepaliveParams(pings)}
	security := insecure.NewCredentials()
	if ca := os.Getenv("QUIPU_CA"); ca != "" {
		var err error
		if security, err = credentials.NewClientTLSFromFile(ca, ""); err != nil {
			return nil, err
		}
		options = append(options, grpc.WithPerRPCCredentials(tokenFile(os.Getenv("QUIPU_TOKEN"))))
	}
	options = append(options, grpc.WithTransportCredentials(security))
	return grpc.NewClient("quipu:///cluster", options...)
}

// tokenFile adds the token in a file to each call.
type tokenFile string

func (f tokenFile) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token, err := os.ReadFile(string(f))
	return map[string]string{"authorization": "Bearer " + strings.TrimSpace(string(token))}, err
}

func (tokenFile) RequireTransportSecurity() bool { return true }

func repeat(call func() error) {
	for {
		switch err := call(); status.Code(err) {
		case codes.OK:
			return
		case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded:
			log.Print("trying again: ", err)
			time.Sleep(200 * time.Millisecond)
		default:
			log.Fatal(err)
		}
	}
}

func produce(transactions pb.TransactionServiceClient) {
	request := &pb.WriteRequest{Writer: rand.Text()}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); request.Number++ {
		key, value, _ := strings.Cut(lines.Text(), ":")
		batch := &pb.RecordBatch{Records: []*pb.LogRecord{{Key: []byte(key), Value: []byte(value)}}}
		request.Records = []*pb.ProduceRequest{{Topic: "orders", Batch: batch}}
		repeat(func() error {
			ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
			defer cancel()
			_, err := transactions.Write(ctx, request)
			return err
		})
	}
}

func consume(
	stop context.Context, client pb.LogServiceClient, join *pb.ConsumeJoin, work time.Duration,
) error {
	stream, err := client.Consume(context.Background())
	if err != nil {
		return err
	}
	// If Send fails, the next Recv returns the cause.
	stream.Send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Join{Join: join}})
	for {
		response, err := stream.Recv()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if joined := response.GetJoined(); joined != nil {
			join.MemberId = joined.MemberId
		}
		if stop.Err() != nil {
			stream.Send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Leave{Leave: &pb.ConsumeLeave{}}})
		} else if data := response.GetData(); data != nil {
			for _, record := range data.Records {
				time.Sleep(work)
				fmt.Printf("%s %d %d %s\n", join.ClientId, data.Partition, record.Offset, record.Value)
			}
			done := []*pb.AssignmentCommit{{AssignmentId: data.AssignmentId, NextOffset: data.NextOffset}}
			stream.Send(&pb.ConsumeRequest{
				Message: &pb.ConsumeRequest_Commit{Commit: &pb.ConsumeCommit{Offsets: done}},
			})
		}
	}
}

func main() {
	channel, err := connect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if os.Args[2] == "produce" {
		produce(pb.NewTransactionServiceClient(channel))
		return
	}
	join := &pb.ConsumeJoin{Group: os.Args[3], ClientId: os.Args[4]}
	work, err := time.ParseDuration(os.Args[5] + "s")
	if err != nil {
		log.Fatal(err)
	}
	stop, cancel := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer cancel()
	repeat(func() error { return consume(stop, pb.NewLogServiceClient(channel), join, work) })
}
