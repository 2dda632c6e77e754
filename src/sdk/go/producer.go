package quipu

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "quipu/v1"
)

const (
	batchBytesMax = 1 << 20
	// recordOverhead is the memory of a record besides its content. It also limits the number of
	// records in a batch.
	recordOverhead = 32
	// deliveryTimeoutMax is below the five minutes for which a partition recognizes a repeated
	// batch.
	deliveryTimeoutMax = 4 * time.Minute
	// batchOpenFor is the time for which a waiting batch accepts records. They share the deadline
	// of the last one.
	batchOpenFor = time.Second
	// callsMax is the number of partitions for which a producer makes calls at the same time.
	callsMax           = 64
	bufferBytesDefault = 32 << 20
)

// ProducerConfig describes a producer.
type ProducerConfig struct {
	// Topic is the name of the topic.
	Topic string
	// Compress compresses the batches with Zstandard.
	Compress bool
	// BufferBytes is the capacity of the send buffer. When it is full, Send blocks. 0 means 32 MiB.
	BufferBytes int
	// DeliveryTimeout is the time without progress after which the producer gives up on a record,
	// at most 4 minutes. 0 means 2 minutes.
	DeliveryTimeout time.Duration
}

// Producer sends records to one topic in batches. It is safe for concurrent use.
//
// The producer stores each record once, and preserves the order of records with the same key, even
// across retries. Check the error of [Producer.Flush] or [Producer.Close] to detect failed records.
type Producer struct {
	// Each partition has at most one batch on its way. Records that are sent meanwhile form the
	// next batch, so batches grow with the load, and no record waits for a timer.

	client *Client
	config ProducerConfig
	id     uint64
	// senders counts the goroutines that store batches.
	senders sync.WaitGroup
	// calls has one value for each call in progress.
	calls chan struct{}
	// sending ends when Close gives up the remaining records.
	sending context.Context
	abandon context.CancelFunc

	mu        sync.Mutex
	lanes     map[int]*lane
	layout    layout
	countedAt time.Time
	// keyless is the partition for records without a key.
	keyless   int
	freeBytes int
	// freed is closed and replaced when freeBytes grows, or when the producer is closed.
	freed      chan struct{}
	unfinished map[*batch]struct{}
	// storedAt is the time of the last success in any partition.
	storedAt time.Time
	// failures has the failed records that no flush has reported, and failedBytes has their size.
	failures    []*failure
	failedBytes int
	// loggedAt is the time of the last message about failed records.
	loggedAt time.Time
	// flushes are the calls of Flush in progress.
	flushes  map[*flush]struct{}
	isClosed bool
}

// lane has the batches of one partition. Only its goroutine uses sequence, needsFence and ratio.
type lane struct {
	waiting   []*batch
	isSending bool
	sequence  *pb.ProducerSequence
	// needsFence is true if a batch with the present sequence number may still arrive at the
	// partition.
	needsFence bool
	// ratio is the factor by which compression has shrunk the last records.
	ratio float64
}

type batch struct {
	partition int
	// layout is the topic for which the records were placed.
	layout        layout
	isPlacedByKey bool
	// closing stops the batch from accepting records, and closedAt is zero until then.
	closing  *time.Timer
	closedAt time.Time
	// deadline is the end of the delivery timeout for the current call.
	deadline time.Time
	// encoded has the records as a RecordBatch. Record i is encoded[starts[i]:starts[i+1]].
	encoded []byte
	starts  []int
	bytes   int
	// done is closed when outcomes is set.
	done     chan struct{}
	outcomes []outcome
	// reported has the failed records whose error the application has seen.
	reported map[int]bool
}

// outcome is the result for the records of a batch from first to end.
type outcome struct {
	first, end int
	baseOffset int64
	err        error
}

// NewProducer returns a producer. It returns [ErrNotFound] if the topic does not exist.
func (c *Client) NewProducer(ctx context.Context, config ProducerConfig) (*Producer, error) {
	config.BufferBytes = cmp.Or(config.BufferBytes, bufferBytesDefault)
	config.DeliveryTimeout = cmp.Or(config.DeliveryTimeout, 2*time.Minute)
	if config.BufferBytes < 0 {
		return nil, newError(ErrInvalidArgument,
			"BufferBytes must be 0 or above, not %d", config.BufferBytes)
	}
	if config.DeliveryTimeout < 0 || config.DeliveryTimeout > deliveryTimeoutMax {
		return nil, newError(ErrInvalidArgument,
			"DeliveryTimeout must be 0 to 4m, not %v", config.DeliveryTimeout)
	}
	found, err := c.findLayout(ctx, config.Topic)
	if err != nil {
		return nil, err
	}
	begun, err := pb.NewLogServiceClient(c).InitProducer(ctx, &pb.InitProducerRequest{})
	if err != nil {
		return nil, err
	}
	p := &Producer{
		client:     c,
		config:     config,
		id:         begun.ProducerId,
		lanes:      map[int]*lane{},
		layout:     found,
		countedAt:  time.Now(),
		keyless:    rand.N(found.count),
		freeBytes:  config.BufferBytes,
		freed:      make(chan struct{}),
		unfinished: map[*batch]struct{}{},
		flushes:    map[*flush]struct{}{},
		calls:      make(chan struct{}, callsMax),
	}
	p.sending, p.abandon = context.WithCancel(context.Background())
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running.Err() != nil {
		return nil, errClientClosed
	}
	c.producers[p] = struct{}{}
	c.refreshing.Do(func() { c.tasks.Go(c.refreshCounts) })
	return p, nil
}

// refreshCounts lets all producers learn of new partitions, until the client is closed. An idle
// producer needs that, too, because Send places a record without asking a node.
func (c *Client) refreshCounts() {
	for c.running.Err() == nil {
		c.mu.Lock()
		producers := slices.Collect(maps.Keys(c.producers))
		c.mu.Unlock()
		for _, p := range producers {
			p.refreshCount()
		}
		sleep(c.running, time.Second)
	}
}

// sharedProducer returns the client's own producer for a topic.
func (c *Client) sharedProducer(ctx context.Context, topic string) (*Producer, error) {
	c.mu.Lock()
	producer := c.shared[topic]
	c.mu.Unlock()
	if producer != nil {
		return producer, nil
	}
	config := ProducerConfig{Topic: topic, DeliveryTimeout: min(c.config.timeout, deliveryTimeoutMax)}
	producer, err := c.NewProducer(ctx, config)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if faster := c.shared[topic]; faster != nil {
		delete(c.producers, producer)
		return faster, nil
	}
	c.shared[topic] = producer
	return producer, nil
}

// byKey stands for the partition that the key of a record selects.
const byKey = -1

// Send copies a record and sends it asynchronously. It blocks only while the buffer is full, and
// the context limits only that wait. An error from Send means that the record is not stored.
//
// The caller may ignore the [Delivery], because Flush and Close report the records that fail later.
func (p *Producer) Send(ctx context.Context, record Record) (Delivery, error) {
	return p.send(ctx, byKey, &record)
}

// SendTo is like Send, but the caller chooses the partition.
func (p *Producer) SendTo(ctx context.Context, partition int, record Record) (Delivery, error) {
	if err := checkPartition(partition); err != nil {
		return Delivery{}, err
	}
	return p.send(ctx, partition, &record)
}

func (p *Producer) send(ctx context.Context, partition int, record *Record) (Delivery, error) {
	size, err := record.prepare()
	if err != nil {
		return Delivery{}, err
	}
	if err := ctx.Err(); err != nil {
		return Delivery{}, err
	}
	p.mu.Lock()
	for p.freeBytes <= 0 && !p.isClosed {
		freed := p.freed
		p.mu.Unlock()
		select {
		case <-freed:
		case <-ctx.Done():
			return Delivery{}, ctx.Err()
		}
		p.mu.Lock()
	}
	defer p.mu.Unlock()
	if p.isClosed {
		return Delivery{}, newError(ErrClosed, "the producer or its client is closed")
	}
	isPlacedByKey := partition == byKey && record.Key != nil
	if partition == byKey {
		partition = p.place(record.Key)
	}
	b := p.openBatch(partition, size+recordOverhead)
	b.isPlacedByKey = b.isPlacedByKey || isPlacedByKey
	b.encoded = record.appendTo(b.encoded, size)
	b.starts = append(b.starts, len(b.encoded))
	b.bytes += size + recordOverhead
	p.freeBytes -= size + recordOverhead
	return Delivery{p, b, len(b.starts) - 2}, nil
}

func (p *Producer) place(key []byte) int {
	if key != nil {
		return hashKey(key) % p.layout.count
	}
	// Records without a key fill one batch, and then move on to the next partition.
	l := p.lanes[p.keyless]
	if l == nil || len(l.waiting) == 0 || l.waiting[len(l.waiting)-1].bytes >= batchBytesMax/2 {
		p.keyless = (p.keyless + 1) % p.layout.count
	}
	return p.keyless
}

// openBatch returns a waiting batch of a partition that has room for a record.
func (p *Producer) openBatch(partition, bytes int) *batch {
	l := p.lanes[partition]
	if l == nil {
		l = &lane{sequence: &pb.ProducerSequence{ProducerId: p.id}, ratio: 1}
		p.lanes[partition] = l
	}
	if n := len(l.waiting); n > 0 && l.waiting[n-1].bytes+bytes <= batchBytesMax &&
		l.waiting[n-1].closedAt.IsZero() && l.waiting[n-1].layout == p.layout {
		return l.waiting[n-1]
	}
	b := &batch{
		partition: partition,
		layout:    p.layout,
		encoded:   (*freeBytes.Get().(*[]byte))[:0],
		starts:    []int{0},
		done:      make(chan struct{}),
	}
	b.closing = time.AfterFunc(batchOpenFor, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		b.close()
	})
	l.waiting = append(l.waiting, b)
	p.unfinished[b] = struct{}{}
	if !l.isSending {
		l.isSending = true
		p.senders.Go(func() { p.drain(l) })
	}
	return b
}

func (b *batch) close() {
	if b.closedAt.IsZero() {
		b.closedAt = time.Now()
		b.closing.Stop()
	}
}

func (p *Producer) wakeSenders() {
	close(p.freed)
	p.freed = make(chan struct{})
}

// drain stores the waiting batches of a partition, one after the other.
func (p *Producer) drain(l *lane) {
	for {
		p.refreshCount()
		p.mu.Lock()
		if len(l.waiting) == 0 {
			l.isSending = false
			p.mu.Unlock()
			return
		}
		b := l.waiting[0]
		l.waiting = slices.Delete(l.waiting, 0, 1)
		b.close()
		p.mu.Unlock()
		var outcomes []outcome
		for first := 0; first < len(b.starts)-1; first = outcomes[len(outcomes)-1].end {
			outcomes = append(outcomes, p.storeNext(l, b, first)...)
		}
		p.finish(b, outcomes)
	}
}

// storeNext stores as many records of a batch, from first on, as the network takes at once.
func (p *Producer) storeNext(l *lane, b *batch, first int) []outcome {
	p.calls <- struct{}{}
	defer func() { <-p.calls }()
	end, records := p.cut(l, b, first)
	p.mu.Lock()
	// Waiting behind other records does not count, unless this partition is failing.
	b.deadline = b.closedAt.Add(p.config.DeliveryTimeout)
	if !l.needsFence && p.storedAt.After(b.closedAt) {
		b.deadline = p.storedAt.Add(p.config.DeliveryTimeout)
	}
	p.mu.Unlock()
	outcomes := p.storeOrSplit(l, b, first, end, records)
	if outcomes[len(outcomes)-1].err == nil {
		p.mu.Lock()
		p.storedAt = time.Now()
		p.mu.Unlock()
	}
	return outcomes
}

// cut returns the records of a batch, from first to end, that fill about half of the window after
// compression.
func (p *Producer) cut(l *lane, b *batch, first int) (end int, records *pb.RecordBatch) {
	budget := p.client.window.limit() / 2
	compresses := p.config.Compress
	for {
		tooFar, _ := slices.BinarySearch(b.starts, b.starts[first]+int(float64(budget)*l.ratio)+1)
		end = max(tooFar-1, first+1)
		records = b.slice(first, end, compresses)
		plainBytes := b.starts[end] - b.starts[first]
		bytes := cmp.Or(len(records.Compressed), plainBytes)
		l.ratio = float64(plainBytes) / float64(bytes)
		if bytes <= budget*3/2 || end == first+1 {
			return end, records
		}
		// If these records shrink more than nodes allow, a part of them may not. But calls that
		// are so small would never let the window grow.
		compresses = records.Compressed != nil
	}
}

func (b *batch) slice(first, end int, compresses bool) *pb.RecordBatch {
	encoded := b.encoded[b.starts[first]:b.starts[end]]
	if compresses {
		return compressedBatch(encoded, end-first)
	}
	return plainBatch(encoded)
}

func (p *Producer) refreshCount() {
	p.mu.Lock()
	isDue := time.Since(p.countedAt) >= refreshAfter
	if isDue {
		p.countedAt = time.Now()
	}
	p.mu.Unlock()
	if !isDue {
		return
	}
	ctx, cancel := context.WithTimeout(p.client.running, time.Second)
	defer cancel()
	// If the cause of an error lasts, the batches fail, too, and report it.
	_, _ = p.refreshLayout(ctx)
}

func (p *Producer) refreshLayout(ctx context.Context) (layout, error) {
	found, err := p.client.findLayout(ctx, p.config.Topic)
	if err == nil {
		p.mu.Lock()
		p.layout = found
		p.mu.Unlock()
	}
	return found, err
}

// moveToNewTopic directs a batch to a topic that was created again, unless that would misplace
// keys.
func (p *Producer) moveToNewTopic(b *batch) error {
	ctx, cancel := context.WithDeadline(p.sending, b.deadline)
	defer cancel()
	found, err := p.refreshLayout(ctx)
	switch {
	case err != nil:
		return err
	case found.topicID == b.layout.topicID:
		// The node does not know the new topic yet.
		sleep(ctx, 100*time.Millisecond)
	case b.isPlacedByKey && found.count != b.layout.count:
		failure := newError(ErrNotFound,
			"topic %q was created again with another number of partitions: send the record again",
			p.config.Topic)
		failure.Reason = "UNKNOWN_TOPIC_ID"
		return failure
	default:
		b.layout = found
	}
	return nil
}

// storeOrSplit stores the records of a batch from first to end.
func (p *Producer) storeOrSplit(
	l *lane, b *batch, first, end int, records *pb.RecordBatch,
) []outcome {
	baseOffset, err := p.store(l, b, records, end-first)
	if hasReasonToSplit(err) && !errors.Is(err, ErrOutcomeUnknown) {
		// One invalid record must not fail the others.
		if middle := (first + end) / 2; middle > first {
			outcomes := p.storeOrSplit(l, b, first, middle, b.slice(first, middle, p.config.Compress))
			rest := b.slice(middle, end, p.config.Compress)
			return append(outcomes, p.storeOrSplit(l, b, middle, end, rest)...)
		}
	} else if err != nil {
		l.needsFence = true
	}
	return []outcome{{first, end, baseOffset, err}}
}

func hasReasonToSplit(err error) bool {
	reason := reasonOf(err)
	return reason == "BATCH_TOO_LARGE" || reason == "KEY_REQUIRED" || reason == "RECORD_TOO_LARGE"
}

// store stores records in one call, and returns the offset of the first one.
func (p *Producer) store(l *lane, b *batch, records *pb.RecordBatch, count int) (int64, error) {
	partition := uint32(b.partition)
	request := &pb.ProduceRequest{Topic: p.config.Topic, Partition: &partition, Batch: records}
	for {
		if p.sending.Err() != nil {
			return 0, newError(ErrUnavailable, "the producer was closed before it could send them")
		}
		if !time.Now().Before(b.deadline) {
			return 0, newError(ErrUnavailable,
				"the cluster accepted no records for %v", p.config.DeliveryTimeout)
		}
		if l.needsFence {
			if err := p.fence(l, b); err != nil {
				return 0, err
			}
		}
		request.TopicId = b.layout.topicID
		request.Producer = l.sequence
		var stored pb.ProduceResponse
		settings := call{what: "sending", timeout: time.Until(b.deadline), isRepeatable: true}
		err := p.client.invoke(
			p.sending, settings, pb.LogService_Produce_FullMethodName, request, &stored,
		)
		if reasonOf(err) == "UNKNOWN_TOPIC_ID" {
			if err := p.moveToNewTopic(b); err != nil {
				return 0, err
			}
			continue
		}
		if reason := reasonOf(err); reason == "UNKNOWN_PRODUCER_ID" || reason == "OUT_OF_ORDER_SEQUENCE" {
			// The partition has forgotten an idle producer, or lacks its last batches after a
			// failover. It would know this batch if an earlier attempt had stored it.
			l.needsFence = true
			continue
		}
		if err != nil {
			return 0, err
		}
		l.sequence.BaseSequence = (l.sequence.BaseSequence + uint32(count)) % (1 << 31)
		return int64(stored.BaseOffset), nil
	}
}

// fence begins a new epoch, so that a batch that was given up cannot arrive after later ones.
func (p *Producer) fence(l *lane, b *batch) error {
	request := &pb.InitProducerRequest{
		Topic:      p.config.Topic,
		Partition:  uint32(b.partition),
		ProducerId: l.sequence.ProducerId,
	}
	var begun pb.InitProducerResponse
	settings := call{what: "sending", timeout: time.Until(b.deadline)}
	err := p.client.invoke(
		p.sending, settings, pb.LogService_InitProducer_FullMethodName, request, &begun,
	)
	if errors.Is(err, ErrOutcomeUnknown) {
		// Only the outcome of the fence is unknown. The records were not sent.
		return newError(ErrUnavailable, "%s", describe(err))
	}
	if err != nil {
		return err
	}
	l.sequence = &pb.ProducerSequence{
		ProducerId:    begun.ProducerId,
		ProducerEpoch: begun.ProducerEpoch,
		BaseSequence:  begun.NextSequence,
	}
	l.needsFence = false
	return nil
}

func (p *Producer) finish(b *batch, outcomes []outcome) {
	for _, o := range outcomes {
		if o.err != nil {
			p.noteFailure(b, o)
		}
	}
	freeBytes.Put(new(b.encoded))
	p.mu.Lock()
	defer p.mu.Unlock()
	b.encoded, b.starts = nil, nil
	b.outcomes = outcomes
	close(b.done)
	delete(p.unfinished, b)
	p.freeBytes += b.bytes
	p.wakeSenders()
}

func (b *batch) wait(ctx context.Context) error {
	select {
	case <-b.done:
	case <-ctx.Done():
	}
	select {
	case <-b.done:
		return nil
	default:
		message := "the wait has ended, and the producer is still sending: " + ctx.Err().Error()
		return &Error{Kind: ErrOutcomeUnknown, Message: message, cause: ctx.Err()}
	}
}

// Delivery is the outcome of sending one record.
type Delivery struct {
	producer *Producer
	batch    *batch
	index    int
}

// Done returns a channel that is closed when the record is stored or has failed.
func (d Delivery) Done() <-chan struct{} { return d.batch.done }

// Wait waits until a majority of the replicas store the record, and returns the record's offset.
//
// After [ErrOutcomeUnknown], the record may be stored: the producer has given up, or the context
// has ended first. After any other error, the record is not stored.
func (d Delivery) Wait(ctx context.Context) (RecordMetadata, error) {
	b := d.batch
	if b == nil {
		return RecordMetadata{}, newError(ErrInvalidArgument,
			"the record was not sent: check the error of Send")
	}
	if err := b.wait(ctx); err != nil {
		return RecordMetadata{}, err
	}
	o := b.outcomes[slices.IndexFunc(b.outcomes, func(o outcome) bool { return d.index < o.end })]
	if o.err == nil {
		return RecordMetadata{b.partition, o.baseOffset + int64(d.index-o.first)}, nil
	}
	d.producer.mu.Lock()
	defer d.producer.mu.Unlock()
	b.reported[d.index] = true
	return RecordMetadata{}, o.err
}
