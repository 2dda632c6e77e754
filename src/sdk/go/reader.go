package quipu

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// ReaderConfig selects records of a topic.
type ReaderConfig struct {
	// Topic is the name of the topic.
	Topic string
	// Start is the first record of each partition. The default is [Earliest] for Replay, and
	// [Latest] for Follow. To continue an earlier read, use [AtPosition].
	Start Place
	// Key selects the records with this key. Nil means all.
	Key []byte
	// InKeyPartition lets Replay read only the partitions in which the hash of Key places it. That
	// is faster, but misses records whose producers have chosen the partition.
	InKeyPartition bool
	// End is where Replay stops, exclusive. The default is [Latest], which includes all records
	// that were stored before the call. It must be the zero value for Follow.
	End Place
	// Partitions are the partitions to read. Empty means all.
	Partitions []int
	// ReuseRecords lets each iteration overwrite the previous record: see [ConsumerConfig].
	ReuseRecords bool
}

// Batch contains records of one partition. See [Reader.Batches].
type Batch struct {
	// Records is empty if the batch only says that the reader has caught up.
	Records []Record
	// Position is the position after these records.
	Position Position
	// IsCaughtUp is true if the reader knows of no further record in any partition.
	IsCaughtUp bool
}

// Reader reads a topic without a group. The records of each partition are in order. A Reader is not
// safe for concurrent use, and holds no resources outside of its loop.
type Reader struct {
	client *Client
	ctx    context.Context
	reuses bool
	// request is that of the next stream.
	request *pb.ConsumeAssign
	// isExact is true if the reader began at a position, so that any gap in its history is an
	// error.
	isExact bool
	// position is the position before current, or after all returned records if current is nil.
	position *pb.Position
	current  *chunk
	// returned is the number of records of current that the loop has received.
	returned int
	// ends has the end or the high watermark of each partition. It is empty before the first
	// response.
	ends     map[uint32]uint64
	activeAt time.Time
	pauses   *retries
	err      error
}

// chunkLoop passes the records of a chunk to a loop. An empty chunk announces a new position.
type chunkLoop func(context.Context, *chunk) (continues bool, err error)

// Replay returns a reader of stored records. Its loop is complete if it ends without an error.
//
// The loop reports all errors, and each is final: [ErrNotFound] if the topic or a start offset does
// not exist, or if records were deleted before they were read; [ErrStalePosition] if the topic
// cannot continue the start position; [ErrUnavailable] after the client's timeout; or the context's
// error.
func (c *Client) Replay(ctx context.Context, config ReaderConfig) *Reader {
	return c.newReader(ctx, config, true)
}

// Follow is like [Client.Replay], but the loop waits for new records, even while the cluster is
// unavailable. When the context ends or the client is closed, the loop ends without an error.
//
// Follow resolves the start offsets before it returns, so by default the loop receives every record
// sent after the call.
func (c *Client) Follow(ctx context.Context, config ReaderConfig) *Reader {
	r := c.newReader(ctx, config, false)
	if r.err == nil {
		// The first response fixes the start offsets.
		r.err = r.read(func(context.Context, *chunk) (bool, error) { return false, nil })
	}
	return r
}

func (c *Client) newReader(ctx context.Context, config ReaderConfig, hasEnd bool) *Reader {
	r := &Reader{
		client:   c,
		ctx:      ctx,
		reuses:   config.ReuseRecords,
		position: &pb.Position{},
		ends:     map[uint32]uint64{},
		pauses:   c.newRetries("reading " + config.Topic),
	}
	r.request, r.err = newAssign(config, hasEnd)
	if r.isExact = r.request.GetPosition() != nil; r.isExact {
		r.position = proto.CloneOf(r.request.Position)
	}
	if r.position.Offsets == nil {
		r.position.Offsets = map[uint32]uint64{}
	}
	return r
}

func newAssign(config ReaderConfig, hasEnd bool) (assign *pb.ConsumeAssign, err error) {
	assign = &pb.ConsumeAssign{
		Topic:          config.Topic,
		Key:            config.Key,
		InKeyPartition: config.InKeyPartition,
		StoredBatches:  true,
		Decompress:     true,
		AcceptedCodecs: acceptedCodecs,
	}
	start := Latest()
	if hasEnd {
		start = Earliest()
		if assign.End, err = config.End.or(Latest()); err != nil {
			return nil, err
		}
	} else if config.End != (Place{}) {
		return nil, newError(ErrInvalidArgument, "Follow has no end: use Replay")
	}
	if assign.Position = config.Start.position; assign.Position == nil {
		if assign.Start, err = config.Start.or(start); err != nil {
			return nil, err
		}
	}
	for _, partition := range config.Partitions {
		if err := checkPartition(partition); err != nil {
			return nil, err
		}
		assign.Partitions = append(assign.Partitions, &pb.PartitionStart{Partition: uint32(partition)})
	}
	return assign, nil
}

// Records returns an iterator over the records. The record is nil if there is an error. After break
// or return, another loop continues with the next record.
func (r *Reader) Records() iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		if r.err == nil {
			r.err = r.readRecords(yield)
		}
		yieldError(r.client, yield, r.err)
	}
}

// Batches is like [Reader.Records], but returns the records as they arrive, with the moments at
// which a projection should commit. Every record is in a batch that has caught up, or is followed
// by one once the backlog ends.
func (r *Reader) Batches() iter.Seq2[*Batch, error] {
	return func(yield func(*Batch, error) bool) {
		wasCaughtUp := false
		yieldBatch := func(ctx context.Context, c *chunk) (bool, error) {
			if ctx.Err() != nil {
				return false, ctx.Err()
			}
			r.returned = c.count
			r.notePosition()
			isCaughtUp := r.isCaughtUp()
			if c.count == 0 && (wasCaughtUp || !isCaughtUp) {
				return true, nil
			}
			wasCaughtUp = isCaughtUp
			return yield(&Batch{c.records, r.Position(), isCaughtUp}, nil), nil
		}
		if r.err == nil {
			r.err = r.read(yieldBatch)
		}
		yieldError(r.client, yield, r.err)
	}
}

func (r *Reader) isCaughtUp() bool {
	for partition, end := range r.ends {
		if r.position.Offsets[partition] < end {
			return false
		}
	}
	return true
}

// Position returns the position after the returned records, for [AtPosition] and [UnchangedSince].
//
// Inside the loop, it includes the current record, so call it after you have applied that record.
// To share it with other goroutines, store it together with the state that it describes.
func (r *Reader) Position() Position {
	r.notePosition()
	return positionOf(r.position)
}

func (r *Reader) notePosition() {
	if c := r.current; c != nil && r.returned == c.count {
		r.position.Offsets[uint32(c.partition)] = c.nextOffset
	} else if c != nil && r.returned > 0 {
		r.position.Offsets[uint32(c.partition)] = uint64(c.records[r.returned].Offset)
	}
}

// readRecords passes records to yield, until yield returns false.
func (r *Reader) readRecords(yield func(*Record, error) bool) error {
	return r.read(func(ctx context.Context, c *chunk) (bool, error) {
		for i := range c.records {
			if ctx.Err() != nil {
				return false, ctx.Err()
			}
			r.returned++
			if !yield(&c.records[i], nil) {
				return false, nil
			}
		}
		return true, nil
	})
}

// read passes chunks to a loop, until that loop does not continue.
func (r *Reader) read(loop chunkLoop) error {
	c := r.client
	if c.running.Err() != nil {
		return errClientClosed
	}
	ctx, cancel := c.whileRunning(r.ctx)
	defer cancel()
	hasEnd := r.request.End != nil
	r.activeAt = time.Now()
	for {
		err := r.readStream(ctx, loop)
		switch {
		case err == nil || ctx.Err() != nil && !hasEnd:
			return nil
		case r.ctx.Err() != nil:
			return r.ctx.Err()
		case ctx.Err() != nil:
			return errClientClosed
		case !r.pauses.mayRetry(err):
			return err
		case (hasEnd || len(r.ends) == 0) && time.Since(r.activeAt) > c.config.timeout:
			return c.giveUp(ctx, r.pauses.what, err, false)
		}
		r.pauses.wait(ctx, err)
	}
}

// prepareToResume changes the request to continue at the position. It returns false if nothing is
// left to read.
func (r *Reader) prepareToResume() bool {
	// Partitions that were added meanwhile begin at their first records.
	r.request.Position, r.request.Start = proto.CloneOf(r.position), nil
	r.request.AllowGaps = !r.isExact
	if r.request.End == nil {
		return true
	}
	r.request.Partitions = nil
	for partition, end := range r.ends {
		if r.position.Offsets[partition] < end {
			rest := &pb.PartitionStart{Partition: partition, End: offsetSpec(end)}
			r.request.Partitions = append(r.request.Partitions, rest)
		}
	}
	return len(r.request.Partitions) > 0
}

// readStream reads one stream. It returns nil at the end of the records, or of the loop.
func (r *Reader) readStream(ctx context.Context, loop chunkLoop) error {
	if len(r.ends) > 0 && !r.prepareToResume() {
		return nil
	}
	first := &pb.ConsumeRequest{Message: &pb.ConsumeRequest_Assign{Assign: r.request}}
	s, err := r.client.openStream(ctx, first, r.reuses)
	if err != nil {
		return err
	}
	defer s.cancel()
	for {
		response, err := s.receive()
		if response == nil {
			return err
		}
		if assigned := response.GetAssigned(); assigned != nil {
			r.noteAssigned(assigned)
			if continues, err := loop(ctx, &chunk{}); !continues {
				return err
			}
			continue
		}
		if gap := response.GetGap(); gap != nil {
			if err := r.passGap(gapOf(r.request.Topic, int(gap.AssignmentId), gap)); err != nil {
				return err
			}
			if continues, err := loop(ctx, &chunk{}); !continues {
				return err
			}
		}
		if data := response.GetData(); data != nil && r.request.End == nil {
			r.ends[data.Partition] = data.HighWatermark
		}
		for _, c := range response.chunks {
			if continues, err := r.passChunk(ctx, c, loop); !continues {
				return err
			}
		}
		r.activeAt = time.Now()
		r.pauses.reset()
	}
}

func (r *Reader) passChunk(
	ctx context.Context, c *chunk, loop chunkLoop,
) (continues bool, err error) {
	if err := c.decode(nil); err != nil {
		return false, err
	}
	r.current, r.returned = c, 0
	defer func() {
		r.notePosition()
		r.current = nil
		// The application may still use the records at which it has left the loop.
		if continues {
			c.free()
		}
	}()
	return loop(ctx, c)
}

func (r *Reader) noteAssigned(assigned *pb.ConsumeAssigned) {
	if assigned.Warning != "" {
		r.client.log.Warn("quipu: " + assigned.Warning)
	}
	for _, assignment := range assigned.Assignments {
		r.position.TopicId, r.position.Key = assignment.TopicId, r.request.Key
		r.position.ReadingSinceMs = assignment.ReadingSinceMs
		r.position.Offsets[assignment.Partition] = assignment.NextOffset
		r.ends[assignment.Partition] = assignment.HighWatermark
		if assignment.EndOffset != nil {
			r.ends[assignment.Partition] = *assignment.EndOffset
		}
	}
}

func (r *Reader) passGap(gap *Gap) error {
	if !gap.IsSkip {
		return &Error{Kind: ErrNotFound, Reason: "OFFSET_OUT_OF_RANGE", Message: gap.String()}
	}
	r.client.log.Warn("quipu: " + gap.String())
	r.position.IncludesLostRecords = r.position.IncludesLostRecords || gap.FollowsLostRecords
	r.position.Offsets[uint32(gap.Partition)] = uint64(gap.To)
	return nil
}
