package quipu

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
)

const (
	// acceptedBytes is the size of the largest message that the client accepts.
	acceptedBytes = 64 << 20
	// A connection that has been silent for probeAfter gets a health check, and is closed if it
	// then stays silent for probeTimeout. The keepalive of the gRPC library waits for at least 10
	// seconds.
	probeAfter   = 2500 * time.Millisecond
	probeTimeout = 2 * time.Second
)

// node is the gRPC channel to one address.
type node struct {
	address string
	channel *grpc.ClientConn
	// avoidUntil is the time until which other nodes are preferred. The client's mutex protects it.
	avoidUntil time.Time
	// watchers counts the goroutines that watch connections.
	watchers sync.WaitGroup
	// slowCalls counts the calls whose requests may take so long to transmit that the node has
	// nothing to answer.
	slowCalls atomic.Int32
	// dials counts the attempts to connect.
	dials atomic.Uint32
	// receivedBytes counts the bytes from all its connections.
	receivedBytes atomic.Uint64
	// conn is the latest connection.
	conn   atomic.Pointer[watchedConn]
	dialer dialer
}

// dialer opens a connection to an IP address with a port.
type dialer func(ctx context.Context, network, address string) (net.Conn, error)

func newNode(address string, config *config) (*node, error) {
	n := &node{address: address, dialer: config.dialer}
	// Otherwise, all clients would use the same address of a name.
	n.dials.Store(rand.Uint32())
	security := insecure.NewCredentials()
	if config.tls != nil {
		security = credentials.NewTLS(config.tls)
	}
	pauses := backoff.Config{
		BaseDelay:  100 * time.Millisecond,
		Multiplier: 2,
		Jitter:     0.2,
		MaxDelay:   time.Second,
	}
	var err error
	n.channel, err = grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(security),
		grpc.WithContextDialer(n.dial),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 3 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(acceptedBytes)),
		grpc.WithWriteBufferSize(256<<10),
		grpc.WithReadBufferSize(256<<10),
	)
	if err != nil {
		return nil, newError(ErrInvalidArgument, "cannot use the server %s: %v", address, err)
	}
	return n, nil
}

func (n *node) close() {
	// The only error says that the channel was closed before.
	_ = n.channel.Close()
	n.watchers.Wait()
}

// reconnect closes the connection, so that the next call opens another one.
func (n *node) reconnect() {
	if conn := n.conn.Load(); conn != nil {
		conn.Close()
	}
}

func (n *node) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := n.dialNext(ctx, address, net.DefaultResolver.LookupHost)
	if err != nil {
		return nil, err
	}
	open, markClosed := context.WithCancel(context.Background())
	watched := &watchedConn{Conn: conn, node: n, markClosed: markClosed}
	watched.noteActivity()
	n.conn.Store(watched)
	n.watchers.Go(func() { n.watch(open, watched) })
	return watched, nil
}

// dialNext connects to the IP addresses of a name in turn. The dialer of Go would always use the
// first one that accepts connections, which the kernel also does for a frozen node.
func (n *node) dialNext(
	ctx context.Context, address string,
	lookUp func(context.Context, string) ([]string, error),
) (conn net.Conn, err error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	ips, err := lookUp(ctx, host)
	slices.Sort(ips)
	for range ips {
		ip := ips[n.dials.Add(1)%uint32(len(ips))]
		conn, err = n.dialer(ctx, "tcp", net.JoinHostPort(ip, port))
		if err == nil || ctx.Err() != nil {
			break
		}
	}
	return conn, err
}

// watch closes a connection when its node is frozen or cut off, so that calls fail and move on.
func (n *node) watch(open context.Context, conn *watchedConn) {
	for sleep(open, probeAfter-conn.silence()) {
		if conn.silence() < probeAfter {
			continue
		}
		probing, cancel := context.WithTimeout(open, probeTimeout)
		// Any bytes from the node count as an answer, also an error.
		_, _ = grpc_health_v1.NewHealthClient(n.channel).
			Check(probing, &grpc_health_v1.HealthCheckRequest{})
		if conn.silence() >= probeAfter {
			<-probing.Done()
		}
		cancel()
		if n.slowCalls.Load() > 0 {
			conn.noteActivity()
		} else if conn.silence() >= probeAfter {
			conn.Close()
		}
	}
}

// watchedConn is a connection that knows when it last received bytes.
type watchedConn struct {
	net.Conn
	node       *node
	markClosed context.CancelFunc
	// activeAt is the time of the last bytes, as a duration since clockStart.
	activeAt atomic.Int64
}

var clockStart = time.Now()

func (c *watchedConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	c.node.receivedBytes.Add(uint64(n))
	c.noteActivity()
	return n, err
}

func (c *watchedConn) Close() error {
	c.markClosed()
	return c.Conn.Close()
}

func (c *watchedConn) noteActivity() { c.activeAt.Store(int64(time.Since(clockStart))) }

func (c *watchedConn) silence() time.Duration {
	return time.Since(clockStart) - time.Duration(c.activeAt.Load())
}

// sleep waits for a time. It returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return ctx.Err() == nil
	}
}
