package quipu

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "quipu/v1"
)

const (
	connectTimeout = 10 * time.Second
	// attemptTimeout limits one attempt of a call. A node waits for a new leader until then.
	attemptTimeout = 15 * time.Second
	// bytesPerSecondMin is the slowest network for which the time limit of an attempt allows.
	bytesPerSecondMin = 64 << 10
	// stopTimeout is the time for which the client still waits for the cluster after a context has
	// been cancelled, in order to finish its work.
	stopTimeout = 10 * time.Second
	// avoidFor is the time for which other nodes are preferred to a node that did not answer.
	avoidFor = 15 * time.Second
	// searchTimeout is the time for which a search for a node that serves waits for an answer.
	searchTimeout = 500 * time.Millisecond
	// refreshAfter is the time after which a producer asks whether its topic has more
	// partitions.
	refreshAfter = 10 * time.Second
)

// Client is a connection to a cluster. It is safe for concurrent use.
//
// In addition to its documented errors, any method can return [ErrInvalidArgument],
// [ErrPermissionDenied], [ErrUnavailable] and [ErrClosed]. A method that changes something can also
// return [ErrOutcomeUnknown].
//
// A Client is a [grpc.ClientConnInterface], so the stubs of quipu/v1 can make any other call:
//
// quipuv1.NewTopicServiceClient(client).DeleteTopic(ctx, request)
type Client struct {
	config *config
	log    *slog.Logger
	logs   logQueue
	// open ends when the connections are closed.
	open       context.Context
	disconnect context.CancelFunc
	// running ends when Close begins. Consumers, readers and workers then stop.
	running context.Context
	stop    context.CancelFunc
	// members counts the memberships in groups and the workers, which need the connections in order
	// to stop. tasks counts the other goroutines.
	members sync.WaitGroup
	tasks   sync.WaitGroup
	// refreshing starts refreshCounts with the first producer.
	refreshing sync.Once

	window      window
	hasHadToken atomic.Bool
	// awaitsRenewal is true if the cluster has accepted a login that can be renewed. Connect sets it.
	awaitsRenewal bool
	// idleProducers has the producer ids for conditional appends.
	idleProducers chan *pb.ProducerSequence

	// needsSearch is true after a failure that may concern a whole cluster.
	needsSearch atomic.Bool
	searching   sync.Mutex

	mu        sync.Mutex
	nodes     []*node
	current   *node
	producers map[*Producer]struct{}
	shared    map[string]*Producer
	inboxes   map[string]*inbox
	writers   []writer
}

// Connect connects to a cluster.
//
// The servers are the addresses of some nodes, separated by commas. The client discovers the other
// nodes. With addresses of a primary and of its standby, the client follows each takeover. If
// servers is empty, the client uses the QUIPU_SERVER environment variable, or 127.0.0.1:7401.
//
// Connect returns [ErrUnavailable] if no node answers within 10 seconds, and [ErrPermissionDenied]
// if the cluster does not accept the token. The context limits only the time for connecting.
func Connect(ctx context.Context, servers string, options ...Option) (*Client, error) {
	config, err := newConfig(options)
	if err != nil {
		return nil, err
	}
	addresses, err := parseServers(servers)
	if err != nil {
		return nil, err
	}
	return connect(ctx, config, addresses)
}

func connect(ctx context.Context, config *config, addresses []string) (*Client, error) {
	c := &Client{
		config:        config,
		idleProducers: make(chan *pb.ProducerSequence, 1024),
		window:        window{bytesMax: windowBytesMin},
		producers:     map[*Producer]struct{}{},
		shared:        map[string]*Producer{},
		inboxes:       map[string]*inbox{},
	}
	c.log = slog.New(queuedHandler{config.logger.Handler(), &c.logs})
	c.open, c.disconnect = context.WithCancel(context.Background())
	c.running, c.stop = context.WithCancel(c.open)
	// Otherwise, all clients would use the first node.
	for _, i := range rand.Perm(len(addresses)) {
		n, err := newNode(addresses[i], config)
		if err != nil {
			return nil, errors.Join(err, c.Close(ctx))
		}
		c.nodes = append(c.nodes, n)
	}
	c.current = c.nodes[0]
	connecting := call{what: "connecting", timeout: min(config.timeout, connectTimeout)}
	var topology pb.GetTopologyResponse
	err := c.invoke(ctx, connecting, pb.ClusterService_GetTopology_FullMethodName,
		&pb.GetTopologyRequest{}, &topology)
	if err != nil {
		return nil, errors.Join(err, c.Close(ctx))
	}
	c.awaitsRenewal = config.isLoginRenewable()
	if len(topology.Nodes) > len(addresses) {
		c.tasks.Go(func() {
			for pause := time.Duration(0); sleep(c.running, pause); pause = time.Minute {
				c.discoverNodes()
			}
		})
	}
	return c, nil
}

// discoverNodes adds the other nodes of the cluster, for the time when the present node fails.
func (c *Client) discoverNodes() {
	// After a failure, the topology is nil, and the next round tries again.
	topology, _ := c.topologyAt(c.node(), 3*time.Second)
	for _, found := range topology.GetNodes() {
		if slices.ContainsFunc(c.nodes, func(n *node) bool { return n.address == found.Address }) {
			continue
		}
		n, err := newNode(found.Address, c.config)
		if err != nil {
			continue
		}
		// Behind NAT, an advertised address can be unreachable, or belong to another cluster.
		if own, _ := c.topologyAt(n, 3*time.Second); own.GetClusterId() != topology.ClusterId {
			n.close()
			continue
		}
		c.mu.Lock()
		c.nodes = append(c.nodes, n)
		c.mu.Unlock()
	}
}

func (c *Client) topologyAt(n *node, timeout time.Duration) (*pb.GetTopologyResponse, error) {
	ctx, cancel := context.WithTimeout(c.open, timeout)
	defer cancel()
	ctx, err := c.withMetadata(ctx)
	if err != nil {
		return nil, err
	}
	topology, err := pb.NewClusterServiceClient(n.channel).GetTopology(ctx, &pb.GetTopologyRequest{})
	if err != nil {
		return nil, fromStatus(err, n.address)
	}
	return topology, nil
}

// Close stops all consumers, readers and workers, waits for the records of all producers, and
// disconnects. It treats the context as [Producer.Close] does, and returns the errors of
// that method.
//
// Close lets workers report their finished jobs and return their unstarted ones, but it does not
// wait for handlers. To let them finish, cancel the context of [Client.Work], and wait until Work
// returns.
//
// Close does not wait for OnRevoke either, so a commit in that callback can fail. Cancel the
// context of a consumer with ManualCommit, and wait until its loop ends, before you call Close.
func (c *Client) Close(ctx context.Context) error {
	ctx, cancel := closingContext(ctx)
	defer cancel()
	defer context.AfterFunc(ctx, c.disconnect)()
	c.mu.Lock()
	c.stop()
	producers := slices.Collect(maps.Keys(c.producers))
	c.mu.Unlock()
	var failures []error
	for _, producer := range producers {
		failures = append(failures, producer.close(ctx))
	}
	c.members.Wait()
	c.disconnect()
	c.tasks.Wait()
	for _, n := range c.nodes {
		n.close()
	}
	c.logs.flush()
	return errors.Join(failures...)
}

// Invoke makes a unary call of the API. It retries a failed call when it is safe to do so.
func (c *Client) Invoke(
	ctx context.Context, method string, request, response any, options ...grpc.CallOption,
) error {
	return c.invoke(ctx, call{options: options}, method, request, response)
}

// NewStream begins a streaming call of the API. The caller handles its failures.
func (c *Client) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, err := c.withMetadata(ctx)
	if err != nil {
		return nil, err
	}
	n := c.node()
	stream, err := n.channel.NewStream(ctx, desc, method, options...)
	if err != nil {
		return nil, c.noteFailure(ctx, n, err)
	}
	return stream, nil
}

// call has the settings of one unary call. Each zero value is a default.
type call struct {
	// what names the operation in messages.
	what    string
	timeout time.Duration
	// isRepeatable allows a repetition after an unknown outcome, also if the API does not.
	isRepeatable bool
	// beforeRetry gets the error of each attempt that is repeated.
	beforeRetry func(error)
	options     []grpc.CallOption
}

func (c *Client) invoke(
	ctx context.Context, call call, method string, request, response any,
) error {
	if call.what == "" {
		call.what = method[strings.LastIndex(method, "/")+1:]
	}
	if call.timeout == 0 {
		call.timeout = c.config.timeout
	}
	limited, cancel := context.WithTimeout(ctx, call.timeout)
	defer cancel()
	defer context.AfterFunc(c.open, cancel)()
	level := idempotencyOf(method)
	isRepeatable := call.isRepeatable || level != descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN
	pauses := c.newRetries(call.what)
	mayBeDone := false
	var last error
	for limited.Err() == nil {
		err := c.attempt(limited, method, request, response, call.options...)
		if err == nil {
			return nil
		}
		if !pauses.mayRetry(err) {
			// An earlier attempt may have stored the records despite the refusal.
			if mayBeDone && hasRecords(request) && !isNotStored(err) {
				return c.giveUp(ctx, call.what, err, true)
			}
			return err
		}
		isUnknown := errors.Is(err, ErrOutcomeUnknown)
		mayBeDone = mayBeDone || isUnknown && level != descriptorpb.MethodOptions_NO_SIDE_EFFECTS
		// The end of the time says less than the error before it.
		if last == nil || limited.Err() == nil {
			last = err
		}
		if isUnknown && !isRepeatable || !pauses.wait(limited, err) {
			break
		}
		if call.beforeRetry != nil {
			call.beforeRetry(err)
		}
	}
	return c.giveUp(ctx, call.what, last, mayBeDone)
}

func hasRecords(request any) bool {
	switch request.(type) {
	case *pb.ProduceRequest, *pb.WriteRequest:
		return true
	}
	return false
}

// giveUp returns the error of an operation whose time is over. last is the error of its last
// attempt, or nil if it has made none.
func (c *Client) giveUp(ctx context.Context, what string, last error, mayBeDone bool) error {
	var failure *Error
	switch {
	case mayBeDone:
		failure = newError(ErrOutcomeUnknown, "%s may have succeeded or not: %s", what, describe(last))
	case c.open.Err() != nil:
		return errClientClosed
	case isLoginRefused(last):
		return last
	case last == nil && ctx.Err() != nil:
		return ctx.Err()
	case last == nil:
		failure = newError(ErrUnavailable, "%s did not begin in time", what)
	default:
		failure = newError(ErrUnavailable, "%s did not succeed in time: %s", what, describe(last))
	}
	failure.Reason = reasonOf(last)
	failure.cause = errors.Join(ctx.Err(), errors.Unwrap(last))
	return failure
}

var errClientClosed = newError(ErrClosed, "the client is closed")

// attempt makes a unary call once.
func (c *Client) attempt(
	ctx context.Context, method string, request, response any, options ...grpc.CallOption,
) (err error) {
	if c.open.Err() != nil {
		return errClientClosed
	}
	bytes := 0
	if hasRecords(request) {
		bytes = proto.Size(request.(proto.Message))
		upload := c.window.acquire(ctx, bytes)
		defer func() { c.window.release(upload, err == nil) }()
		if ctx.Err() != nil {
			return newError(ErrUnavailable, "the network is busy with earlier records")
		}
	}
	outgoing, err := c.withMetadata(ctx)
	if err != nil {
		return err
	}
	transmission := time.Duration(bytes) * time.Second / bytesPerSecondMin
	outgoing, cancel := context.WithTimeout(outgoing, attemptTimeout+waitOf(request)+transmission)
	defer cancel()
	n := c.node()
	if bytes > c.window.limit() {
		n.slowCalls.Add(1)
		defer n.slowCalls.Add(-1)
	}
	if err := n.channel.Invoke(outgoing, method, request, response, options...); err != nil {
		return c.noteFailure(ctx, n, err)
	}
	return nil
}

// waitOf returns the time for which a call may wait for records.
func waitOf(request any) time.Duration {
	switch request := request.(type) {
	case *pb.ReceiveRequest:
		if request.WaitMs == nil {
			return 20 * time.Second
		}
		return time.Duration(request.GetWaitMs()) * time.Millisecond
	case *pb.FetchRequest:
		return time.Duration(request.GetMaxWaitMs()) * time.Millisecond
	}
	return 0
}

func idempotencyOf(method string) descriptorpb.MethodOptions_IdempotencyLevel {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	// The node refuses an unknown call.
	found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if found == nil {
		return descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN
	}
	options, _ := found.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel()
}

func (c *Client) withMetadata(ctx context.Context) (context.Context, error) {
	ctx = metadata.AppendToOutgoingContext(ctx, "quipu-accepted-bytes", strconv.Itoa(acceptedBytes))
	if c.config.token == nil {
		return ctx, nil
	}
	token, err := c.config.token(ctx)
	token = bareToken(token)
	if err == nil && !tokenPattern.MatchString(token) {
		err = errors.New("a token must be one word of ASCII characters")
	}
	if err != nil {
		failure := &Error{
			Kind:    ErrPermissionDenied,
			Message: "cannot get the token: " + err.Error(),
			cause:   err,
		}
		if c.hasHadToken.Load() {
			// The file or the issuer of the token is probably back soon.
			failure.Kind = ErrUnavailable
		}
		return nil, failure
	}
	c.hasHadToken.Store(true)
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), nil
}

// node returns the node for the next call.
func (c *Client) node() *node {
	if c.needsSearch.Load() {
		c.search()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.current
}

// search asks all nodes at once, and continues with the first one that serves applications. Trying
// them in turn would take seconds for each node of a cluster that has gone silent.
func (c *Client) search() {
	c.searching.Lock()
	defer c.searching.Unlock()
	if !c.needsSearch.Load() {
		// Another call has just searched.
		return
	}
	defer c.needsSearch.Store(false)
	type answer struct {
		node *node
		err  error
	}
	c.mu.Lock()
	nodes := c.nodes
	c.mu.Unlock()
	answers := make(chan answer, len(nodes))
	for _, n := range nodes {
		go func() {
			_, err := c.topologyAt(n, searchTimeout)
			answers <- answer{n, err}
		}()
	}
	for range nodes {
		next := <-answers
		// Unlike a silent node, a standby refuses at once, and says why.
		if next.err == nil || reasonOf(next.err) == "NOT_PRIMARY" {
			c.mu.Lock()
			c.current = next.node
			c.mu.Unlock()
		}
		if next.err == nil {
			return
		}
	}
}

// noteFailure converts the error of a call. It changes the node if another node may do better.
func (c *Client) noteFailure(ctx context.Context, failed *node, cause error) error {
	err := fromStatus(cause, failed.address)
	if isLoginRefused(err) && c.config.token == nil && c.awaitsRenewal {
		// Only a new connection presents the renewed certificate.
		failed.reconnect()
	}
	if !isTemporary(err) || errors.Is(ctx.Err(), context.Canceled) {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if err.Reason == "" || err.Reason == "NODE_DRAINING" {
		failed.avoidUntil = now.Add(avoidFor)
	}
	if failed == c.current {
		c.needsSearch.Store(len(c.nodes) > 1 && (err.Reason == "" || err.Reason == "NOT_PRIMARY"))
		after := slices.Index(c.nodes, failed) + 1
		following := slices.Concat(c.nodes[after:], c.nodes[:after])
		c.current = slices.MinFunc(following, func(a, b *node) int {
			return int(max(a.avoidUntil.Sub(now), 0).Milliseconds() -
				max(b.avoidUntil.Sub(now), 0).Milliseconds())
		})
	}
	return err
}

// whileRunning returns a context that also ends when the client begins to close.
func (c *Client) whileRunning(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	unlink := context.AfterFunc(c.running, cancel)
	return ctx, func() {
		unlink()
		cancel()
	}
}

// afterStop returns a context for the last work of something that ctx stops. It ends stopTimeout
// after ctx does.
func afterStop(ctx context.Context) (context.Context, context.CancelFunc) {
	last, cancel := context.WithCancel(context.WithoutCancel(ctx))
	unlink := context.AfterFunc(ctx, func() {
		sleep(last, stopTimeout)
		cancel()
	})
	return last, func() {
		unlink()
		cancel()
	}
}

// closingContext is like afterStop, but keeps the deadline of ctx.
func closingContext(ctx context.Context) (context.Context, context.CancelFunc) {
	last, cancel := afterStop(ctx)
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		return last, cancel
	}
	last, cancelTimer := context.WithDeadline(last, deadline)
	return last, func() {
		cancelTimer()
		cancel()
	}
}

// start runs a goroutine for which Close waits.
func (c *Client) start(group *sync.WaitGroup, run func()) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running.Err() != nil {
		return errClientClosed
	}
	group.Go(run)
	return nil
}

func (c *Client) partitionCount(ctx context.Context, topic string) (int, error) {
	found, err := c.findLayout(ctx, topic)
	return found.count, err
}

// layout is the id of a topic, and its number of partitions.
type layout struct {
	topicID string
	count   int
}

func (c *Client) findLayout(ctx context.Context, topic string) (layout, error) {
	topology, err := pb.NewClusterServiceClient(c).GetTopology(ctx, &pb.GetTopologyRequest{
		Topics: []string{topic},
	})
	if err != nil {
		return layout{}, err
	}
	if len(topology.Topics) == 0 {
		missing := newError(ErrNotFound, "topic %q does not exist: create it with CreateTopic", topic)
		missing.Reason = "UNKNOWN_TOPIC"
		return layout{}, missing
	}
	return layout{topology.Topics[0].Id, len(topology.Topics[0].Partitions)}, nil
}

// retries has the pauses between the attempts of one operation.
type retries struct {
	client *Client
	what   string
	pause  time.Duration
	warnAt time.Time
	// refusedAt is the time since which the login is refused, or zero.
	refusedAt time.Time
}

func (c *Client) newRetries(what string) *retries { return &retries{client: c, what: what} }

// reset notes that the operation has made progress.
func (r *retries) reset() { r.pause, r.refusedAt = 0, time.Time{} }

// mayRetry reports whether a later attempt can succeed. A stream ends when its token expires, and
// the new token may be there already, or arrive a moment later.
func (r *retries) mayRetry(err error) bool {
	if !isLoginRefused(err) || !r.client.awaitsRenewal {
		return isTemporary(err)
	}
	if r.refusedAt.IsZero() {
		r.refusedAt = time.Now()
	}
	return time.Since(r.refusedAt) < r.client.config.timeout
}

// wait pauses after a failed attempt. It returns false if the context ends first.
func (r *retries) wait(ctx context.Context, err error) bool {
	if ctx.Err() != nil {
		return false
	}
	// A change of leaders is routine. A failure that lasts is reported every 10 seconds.
	level := slog.LevelDebug
	if r.pause == 0 {
		r.pause, r.warnAt = 10*time.Millisecond, time.Now().Add(2*time.Second)
	} else if time.Now().After(r.warnAt) {
		level, r.warnAt = slog.LevelWarn, time.Now().Add(10*time.Second)
	}
	r.client.log.Log(ctx, level, "quipu: trying again", "operation", r.what, "error", describe(err))
	r.pause = min(2*r.pause, time.Second)
	return sleep(ctx, r.pause/2+rand.N(r.pause/2))
}

// stream is a Consume call.
type stream struct {
	client *Client
	ctx    context.Context
	node   *node
	call   grpc.BidiStreamingClient[pb.ConsumeRequest, pb.ConsumeResponse]
	cancel context.CancelFunc
	// reuses is true if the application does not keep records.
	reuses bool
}

// openStream begins a Consume call. The caller has to cancel it.
func (c *Client) openStream(
	ctx context.Context, first *pb.ConsumeRequest, reuses bool,
) (*stream, error) {
	ctx, err := c.withMetadata(ctx)
	if err != nil {
		return nil, err
	}
	s := &stream{client: c, node: c.node(), reuses: reuses}
	s.ctx, s.cancel = context.WithCancel(ctx)
	codec := grpc.ForceCodecV2(responseCodec{encoding.GetCodecV2("proto")})
	if s.call, err = pb.NewLogServiceClient(s.node.channel).Consume(s.ctx, codec); err != nil {
		defer s.cancel()
		return nil, c.noteFailure(s.ctx, s.node, err)
	}
	s.send(first)
	return s, nil
}

// send must not be called concurrently.
func (s *stream) send(request *pb.ConsumeRequest) {
	// After a failure, receive returns the error of the call.
	_ = s.call.Send(request)
}

// receive returns the next message, or nil at the regular end of the call.
func (s *stream) receive() (*response, error) {
	response := &response{reuses: s.reuses}
	err := s.call.RecvMsg(response)
	if err == io.EOF {
		return nil, nil
	}
	if err != nil {
		return nil, s.client.noteFailure(s.ctx, s.node, err)
	}
	return response, nil
}
