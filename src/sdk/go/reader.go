package quipu

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	pb "quipu/v1"
)

// ReaderConfig selects records of a topic.
type ReaderConfig struct {
	// Topic is the name of the topic.
	Topic string
	// Start is the first record of each partition. The default is [Earliest] for Replay, and
	// [Latest] for Follow.
	Start Place
	// Position is optional. The reader resumes from it and advances it after each iteration. If it
	// contains offsets, Start defaults to [Earliest] for the other partitions.
	Position *ReadPosition
	// Key selects the records with this key. The node still scans all records. Nil means all.
	Key []byte
	// End is where Replay stops, exclusive. The default is [Latest], which includes all records
	// that were stored before the loop began. It must be the zero value for Follow.
	End Place
	// Partitions are the partitions to read. Empty means all.
	Partitions []int
}

// Replay returns an iterator over stored records, without a group. The records of each partition
// are in order. The loop is complete if it ends without an error.
//
// Any error is final: [ErrNotFound] if the topic or a start offset does not exist, or if records
// were deleted before they were read; [ErrUnavailable] after the client's timeout; or the context's
// error. The record is nil if there is an error.
func (c *Client) Replay(ctx context.Context, config ReaderConfig) iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		reading, cancel := c.whileRunning(ctx)
		defer cancel()
		r, err := c.newCursor(reading, config, true)
		if err == nil {
			err = r.read(reading, yield)
		}
		if err != nil && ctx.Err() == nil && reading.Err() != nil {
			err = errClientClosed
		}
		yieldError(c, yield, err)
	}
}

// Follow is like [Client.Replay], but waits for new records, even while the cluster is unavailable.
// When the context ends or the client is closed, the loop ends without an error.
//
// Follow resolves the start offsets before it returns, so by default the loop receives every record
// sent after the call. After break or return, another loop over the same iterator continues with
// the next record. To retry a failed record, call Follow again with the same Position.
func (c *Client) Follow(ctx context.Context, config ReaderConfig) iter.Seq2[*Record, error] {
	r, startErr := c.subscribe(ctx, config)
	return func(yield func(*Record, error) bool) {
		ctx, cancel := c.whileRunning(ctx)
		defer cancel()
		err := startErr
		if err == nil {
			err = r.read(ctx, yield)
		}
		yieldError(c, yield, unlessStopped(ctx, err))
	}
}

// subscribe returns a cursor without an end whose start offsets are fixed.
func (c *Client) subscribe(ctx context.Context, config ReaderConfig) (*cursor, error) {
	ctx, cancel := c.whileRunning(ctx)
	defer cancel()
	r, err := c.newCursor(ctx, config, false)
	if err != nil {
		return nil, err
	}
	return r, r.read(ctx, nil)
}

// cursor is the position of a reader. If its stream breaks, reading continues at the next offsets.
type cursor struct {
	client *Client
	assign *pb.ConsumeAssign
	// positions has the rest of each partition. It is empty before the first response.
	positions map[uint32]*pb.PartitionStart
	// finished is the position that the application sees, or nil.
	finished *ReadPosition
	activeAt time.Time
	pauses   *retries
}

func (c *Client) newCursor(ctx context.Context, config ReaderConfig, hasEnd bool) (*cursor, error) {
	assign, err := c.newAssign(ctx, config, hasEnd)
	if err != nil {
		return nil, err
	}
	return &cursor{
		client:    c,
		assign:    assign,
		finished:  config.Position,
		positions: map[uint32]*pb.PartitionStart{},
		activeAt:  time.Now(),
		pauses:    c.newRetries("reading " + config.Topic),
	}, nil
}

// read passes records to yield, until yield returns false. Without yield, it returns as soon as the
// start offsets are fixed.
func (r *cursor) read(ctx context.Context, yield func(*Record, error) bool) error {
	c := r.client
	for {
		err := r.readStream(ctx, yield)
		if err == nil || !isTemporary(err) {
			return err
		}
		mayWaitForever := r.assign.End == nil && len(r.positions) > 0
		if !mayWaitForever && time.Since(r.activeAt) > c.config.timeout {
			return c.giveUp(ctx, r.pauses.what, err, false)
		}
		if !r.pauses.wait(ctx, err) {
			return ctx.Err()
		}
	}
}

func (c *Client) newAssign(
	ctx context.Context, config ReaderConfig, hasEnd bool,
) (assign *pb.ConsumeAssign, err error) {
	from := cmp.Or(config.Position, &ReadPosition{}).Clone()
	if from.key != nil && (config.Key == nil || !bytes.Equal(from.key, config.Key)) {
		return nil, newError(ErrInvalidArgument, "Position is that of the key %q only", from.key)
	}
	assign = &pb.ConsumeAssign{
		TopicId:          from.topicID,
		Key:              config.Key,
		StoredBatches:    true,
		Decompress:       true,
		Topic:            config.Topic,
		AddNewPartitions: !hasEnd && len(config.Partitions) == 0,
	}
	start := Earliest()
	switch {
	case hasEnd:
		if assign.End, err = config.End.or(Latest()); err != nil {
			return nil, err
		}
	case config.End != Place{}:
		return nil, newError(ErrInvalidArgument, "Follow has no end: use Replay")
	case from.offsets == nil:
		start = Latest()
	}
	if assign.Start, err = config.Start.or(start); err != nil {
		return nil, err
	}
	partitions := config.Partitions
	if len(partitions) == 0 && len(from.offsets) > 0 {
		count, err := c.partitionCount(ctx, config.Topic)
		if err != nil {
			return nil, err
		}
		partitions = slices.Collect(maps.Keys(from.offsets))
		for partition := range count {
			partitions = append(partitions, partition)
		}
	}
	for _, partition := range slices.Compact(slices.Sorted(slices.Values(partitions))) {
		if !isUint32(int64(partition)) {
			return nil, newError(ErrInvalidArgument, "a partition must be 0 or above, not %d", partition)
		}
		named := &pb.PartitionStart{Partition: uint32(partition), Start: assign.Start}
		if offset, ok := from.offsets[partition]; ok {
			if named.Start, err = AtOffset(offset).or(start); err != nil {
				return nil, err
			}
		}
		assign.Partitions = append(assign.Partitions, named)
	}
	return assign, nil
}

// readStream reads one stream. It returns nil at the end of the records, or if yield returns false.
func (r *cursor) readStream(ctx context.Context, yield func(*Record, error) bool) error {
	if len(r.positions) > 0 {
		r.assign.Partitions = nil
		for _, position := range r.positions {
			// The offset of a finished partition may have been deleted since.
			if position.End == nil || position.Start.GetOffset() < position.End.GetOffset() {
				r.assign.Partitions = append(r.assign.Partitions, position)
			}
		}
		if len(r.assign.Partitions) == 0 {
			return nil
		}
	}
	s, err := r.client.openStream(ctx, &pb.ConsumeRequest{
		Message: &pb.ConsumeRequest_Assign{Assign: r.assign},
	})
	if err != nil {
		return err
	}
	defer s.cancel()
	for {
		response, err := s.receive()
		if response == nil {
			return err
		}
		switch content := response.Message.(type) {
		case *pb.ConsumeResponse_Assigned:
			r.noteAssignments(content.Assigned.Assignments)
			if yield == nil {
				return nil
			}
			continue
		case *pb.ConsumeResponse_Gap:
			gap := Gap{
				r.assign.Topic, int(content.Gap.AssignmentId),
				int64(content.Gap.FromOffset), int64(content.Gap.ToOffset), content.Gap.IsSkip,
			}
			if !gap.IsSkip {
				return &Error{Kind: ErrNotFound, Reason: "OFFSET_OUT_OF_RANGE", Message: gap.String()}
			}
			r.client.log.Warn("quipu: " + gap.String())
			r.finished.noteGap(gap)
			r.advance(uint32(gap.Partition), content.Gap.ToOffset)
		case *pb.ConsumeResponse_Data:
			for i := range response.records {
				record := &response.records[i]
				next := uint64(record.Offset) + 1
				if ctx.Err() != nil {
					return ctx.Err()
				}
				if !yield(record, nil) {
					r.positions[content.Data.Partition].Start = offsetSpec(next)
					return nil
				}
				r.finished.advance(r.assign, content.Data.Partition, next)
			}
			r.advance(content.Data.Partition, content.Data.NextOffset)
		}
		r.activeAt = time.Now()
		r.pauses.reset()
	}
}

func (r *cursor) advance(partition uint32, offset uint64) {
	r.positions[partition].Start = offsetSpec(offset)
	r.finished.advance(r.assign, partition, offset)
}

func (r *cursor) noteAssignments(assignments []*pb.Assignment) {
	for _, assignment := range assignments {
		// A topic that is created again has other records at the same offsets.
		r.assign.TopicId = assignment.TopicId
		position := &pb.PartitionStart{
			Partition: assignment.Partition,
			Start:     offsetSpec(assignment.NextOffset),
		}
		if assignment.EndOffset != nil {
			position.End = offsetSpec(*assignment.EndOffset)
		}
		r.positions[assignment.Partition] = position
		r.finished.advance(r.assign, assignment.Partition, assignment.NextOffset)
	}
}
