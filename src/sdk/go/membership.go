package quipu

import (
	"cmp"
	"maps"
	"slices"
	"time"

	pb "quipu/v1"
)

const (
	// turn is the time after which a busy member turns to its next partition.
	turn = 100 * time.Millisecond
	// commitInterval is the minimum time between automatic commits. Each one is a write on all
	// replicas of its partitions.
	commitInterval = 100 * time.Millisecond
	// hangGrace lets the node notice a processing timeout first, because it then reassigns the
	// partitions immediately.
	hangGrace = time.Second
)

var errMoved = newError(ErrConflict, "the partition is no longer assigned to this member")

// membership is the state of a member of a group, without a clock, a lock or I/O. The files in
// proto/transcripts specify its behavior.
//
// Messages of the node fill a buffer, from which the application takes records. If the stream
// breaks, the next one continues after the last record that the application has taken.
//
// After each call, the caller sends the outbox, ends the stream unless isOpen, and arranges a call
// of onTimer at dueAt.
type membership struct {
	config ConsumerConfig
	// isTransactional is true if transactions commit the offsets, for one partition at a time.
	isTransactional bool
	// owner is only copied into each partition, so that Commit finds the member of a record.
	owner             *member
	groupID, memberID string

	outbox []*pb.ConsumeRequest
	isOpen bool
	// isHanging is true from a processing timeout until the application asks for more. The member
	// must not join meanwhile.
	isHanging bool
	hasLeft   bool
	err       error

	// assigned has the partitions of the open stream by assignment id. former has those of earlier
	// streams that the node has not confirmed yet.
	assigned map[uint64]*partition
	former   []*partition
	resumeBy time.Time
	// The partitions for which a callback is due, and those for which OnRevoke is running.
	unstarted, revoked, lost, releasing []*partition

	buffer buffer
	flow   flow
	lease  lease
	// inHand has the partitions of the records that the application is processing.
	inHand []*partition
	offer  offer
	// busySince is zero while the application waits, and commitAt while no commit is planned.
	busySince, commitAt                    time.Time
	turnBeganAt, batchBeganAt, committedAt time.Time
}

// step is the next thing for the application to do: one of these fields.
type step struct {
	records []Record
	// following are the next records of the same chunk, which a loop over single records can take
	// from the offer until the turn ends.
	following               []Record
	turnBeganAt             time.Time
	gap                     *Gap
	assigned, revoked, lost []*partition
	// wait is the time after which take is due even if no message arrives.
	wait time.Duration
}

// The calls of the application.

// take finishes the last step, and returns the next one.
func (m *membership) take(now time.Time) (next step, err error) {
	m.finish()
	m.buffer.freeEmptied()
	m.isHanging, m.busySince = false, now
	m.checkLease(now)
	if next, isDue := m.nextCallback(now); isDue {
		return next, nil
	}
	if m.err != nil {
		return step{}, m.err
	}
	next.wait = m.config.ProcessingTimeout / 4
	isNewTurn := now.Sub(m.turnBeganAt) >= turn || m.config.MaxRecords > 1
	if isNewTurn {
		m.turnBeganAt = now
		m.buffer.rotate()
	}
	if wait := m.timeUntilBatch(now); wait > 0 {
		next.wait = min(next.wait, wait)
	} else if m.lease.allowsDelivery(now) {
		m.batchBeganAt = time.Time{}
		if next.records, next.gap, err = m.takeBuffered(); err != nil {
			return step{}, err
		}
	}
	if len(next.records) == 0 && next.gap == nil {
		m.busySince = time.Time{}
	}
	if len(next.records) == 1 && m.config.MaxRecords == 1 && len(m.buffer.emptied) == 0 {
		next.following, next.turnBeganAt = m.buffer.ready[0].chunks[0].records, m.turnBeganAt
		m.offer.open(len(next.following))
	}
	m.commitWhenDue(now)
	if isNewTurn || len(next.records) == 0 || m.flow.isCreditDue() {
		m.send(m.flow.regulate(now, m.assigned, &m.buffer, m.config.MaxRecords)...)
	}
	return next, nil
}

// finish notes that the application has asked for more.
func (m *membership) finish() {
	m.closeOffer()
	for _, p := range m.inHand {
		if !m.config.ManualCommit || p.processed >= p.returned {
			p.processed = max(p.processed, p.taken)
		}
	}
	m.inHand = m.inHand[:0]
}

// closeOffer removes the records from the buffer that the loop has taken from the offer.
func (m *membership) closeOffer() {
	count := m.offer.close()
	if count == 0 {
		return
	}
	p := m.buffer.ready[0]
	m.buffer.take(count)
	if !m.config.ManualCommit {
		// The last of the records is still in hand.
		p.processed = p.returned - 1
	}
}

// nextCallback releases the partitions of the last OnRevoke, and returns the callback that is due.
func (m *membership) nextCallback(now time.Time) (next step, isDue bool) {
	m.release(now, m.releasing...)
	m.releasing = nil
	if m.config.OnRevoke == nil {
		m.release(now, slices.Clone(m.revoked)...)
	}
	switch {
	case len(m.lost) > 0:
		next.lost, m.lost = m.lost, nil
	case len(m.revoked) > 0:
		next.revoked, m.releasing, m.revoked = m.revoked, m.revoked, nil
		setAnnounced(next.revoked, false)
	case len(m.unstarted) > 0:
		next.assigned, m.unstarted = m.unstarted, nil
		setAnnounced(next.assigned, true)
	default:
		return step{}, false
	}
	// A slow callback must not delay the commit of the records before it.
	m.commitWhenDue(now)
	return next, true
}

func setAnnounced(partitions []*partition, isAnnounced bool) {
	for _, p := range partitions {
		p.isAnnounced = isAnnounced
	}
}

func (m *membership) timeUntilBatch(now time.Time) time.Duration {
	if m.buffer.count == 0 || m.buffer.count >= m.config.MaxRecords || m.buffer.bytes >= bufferBytes {
		return 0
	}
	if m.batchBeganAt.IsZero() {
		m.batchBeganAt = now
	}
	return m.config.MaxWait - now.Sub(m.batchBeganAt)
}

func (m *membership) takeBuffered() (records []Record, gap *Gap, err error) {
	for len(m.buffer.ready) > 0 && len(records) < m.config.MaxRecords {
		p := m.buffer.ready[0]
		gap := p.chunks[0].gap
		if len(records) > 0 && (gap != nil || m.isTransactional && p != m.inHand[0]) {
			break
		}
		if err := p.chunks[0].decode(p); err != nil {
			return nil, nil, err
		}
		taken := m.buffer.take(m.config.MaxRecords - len(records))
		m.inHand = append(m.inHand, p)
		switch {
		case gap != nil:
			return nil, gap, nil
		case len(records) > 0:
			records = append(records, taken...)
		case len(taken) > 0:
			records = taken
		default:
			m.finish()
		}
	}
	return records, nil, nil
}

// start begins to read new partitions, at the offsets that OnAssign has returned.
func (m *membership) start(partitions []*partition, offsets map[TopicPartition]int64) error {
	for _, p := range partitions {
		if offset, isChosen := offsets[p.name()]; isChosen {
			if offset < 0 {
				return newError(ErrInvalidArgument,
					"OnAssign must return offsets of 0 or above, not %d", offset)
			}
			p.taken, p.returned, p.processed = uint64(offset), uint64(offset), uint64(offset)
		}
		if m.isAssigned(p) {
			p.isStarted = true
			start := &pb.ConsumeStart{AssignmentId: p.assignment.AssignmentId, NextOffset: new(p.taken)}
			m.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Start{Start: start}})
		}
	}
	return nil
}

// markProcessed prepares the manual commit of an offset.
func (m *membership) markProcessed(now time.Time, p *partition, offset uint64) {
	m.closeOffer()
	if offset > p.processed && !m.busySince.IsZero() {
		// The node also takes a commit for a sign of life.
		m.busySince = now
	}
	p.markProcessed(offset)
	if p.commitError != nil && p.commitError != error(errMoved) {
		// The failed commit is sent again.
		p.commitError, p.committed = nil, p.confirmed
	}
}

// outcome returns the outcome of a manual commit, if it has one.
func (m *membership) outcome(p *partition, offset uint64) (isKnown bool, err error) {
	if p.confirmed >= offset {
		return true, nil
	}
	err = cmp.Or(m.err, p.commitError)
	return err != nil, err
}

// offsetsInHand returns the commit of the taken records up to and including last, for a
// transaction.
func (m *membership) offsetsInHand(last Record) (*pb.CommitOffsetsRequest, error) {
	assignment := m.inHand[0].assignment
	offset := &pb.OffsetCommit{
		Topic:      assignment.Topic,
		TopicId:    assignment.TopicId,
		Partition:  assignment.Partition,
		Generation: assignment.Generation,
		NextOffset: uint64(last.Offset) + 1,
	}
	return &pb.CommitOffsetsRequest{
		Group:    m.config.Group,
		MemberId: m.memberID,
		Offsets:  []*pb.OffsetCommit{offset},
	}, m.err
}

// noteProgress restarts the processing timeout, here and at the node, between two transactions.
func (m *membership) noteProgress(now time.Time) {
	m.busySince = now
	m.send(m.flow.regulate(now, m.assigned, &m.buffer, m.config.MaxRecords)...)
}

// dropPartitionInHand forgets the partition of the taken records, whose assignment has ended.
func (m *membership) dropPartitionInHand() {
	p := m.inHand[0]
	m.inHand = nil
	if m.isAssigned(p) {
		// The buffer has later records of the partition, whose commit would skip the taken ones. A
		// new stream begins at the committed offsets.
		m.onClosed()
	}
}

// stop finishes the last step, and returns the partitions for the last callbacks.
func (m *membership) stop(now time.Time) (lost, remaining []*partition) {
	m.finish()
	m.busySince = now
	m.release(now, m.releasing...)
	remaining = append(slices.Collect(maps.Values(m.assigned)), m.former...)
	return slices.Clone(m.lost), slices.DeleteFunc(remaining, func(p *partition) bool {
		return !p.isAnnounced
	})
}

// leave commits the processed records, and asks the node to end the stream.
func (m *membership) leave(now time.Time) {
	m.closeOffer()
	m.commit(now)
	m.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Leave{Leave: &pb.ConsumeLeave{}}})
	m.hasLeft = true
}

// Timers and commits.

// dueAt returns the time for the next call of onTimer, or zero.
func (m *membership) dueAt() (due time.Time) {
	if m.hasLeft {
		return due
	}
	for _, at := range [...]time.Time{m.commitAt, m.lease.checkAt, m.hangsAt()} {
		if due.IsZero() || !at.IsZero() && at.Before(due) {
			due = at
		}
	}
	return due
}

// hangsAt returns the end of the processing timeout, or zero. The node has a timer, too, but that
// begins anew with each stream.
func (m *membership) hangsAt() time.Time {
	if m.busySince.IsZero() || m.isHanging {
		return time.Time{}
	}
	return m.busySince.Add(m.config.ProcessingTimeout + hangGrace)
}

// onTimer does what is due. receivedBytes counts all bytes from the node of the open stream.
func (m *membership) onTimer(now time.Time, receivedBytes uint64) {
	m.checkLease(now)
	if hasCome(m.lease.checkAt, now) {
		m.lease.noteBytes(now, receivedBytes)
	}
	if hasCome(m.commitAt, now) {
		m.commitAt = time.Time{}
		m.closeOffer()
		m.commitWhenDue(now)
	}
	if hasCome(m.hangsAt(), now) {
		m.onTooSlow()
	}
}

func hasCome(at, now time.Time) bool { return !at.IsZero() && !now.Before(at) }

// checkLease drops a stream that is silent, or whose records may be outdated after a freeze of the
// process.
func (m *membership) checkLease(now time.Time) {
	if m.lease.hasEnded(now) {
		m.onClosed()
	}
}

// commitWhenDue commits now, or as soon as commitInterval has passed since the last commit.
func (m *membership) commitWhenDue(now time.Time) {
	due := m.committedAt.Add(commitInterval)
	isEarly := now.Before(due)
	if !isEarly {
		m.commit(now)
		due = now.Add(commitInterval)
	}
	// A slow record must not delay the commit of the earlier ones in its turn.
	if m.commitAt.IsZero() && (isEarly || m.offer.count > 0) {
		m.commitAt = due
	}
}

// commit commits all processed records.
func (m *membership) commit(now time.Time) {
	var offsets []*pb.AssignmentCommit
	for id, p := range m.assigned {
		if p.processed > p.committed {
			p.committed = p.processed
			offsets = append(offsets, &pb.AssignmentCommit{AssignmentId: id, NextOffset: p.processed})
		}
	}
	if len(offsets) > 0 {
		m.committedAt = now
		commit := &pb.ConsumeCommit{Offsets: offsets}
		if m.config.ManualCommit {
			// The node responds only to a commit with a request id.
			commit.RequestId = 1
		}
		m.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Commit{Commit: commit}})
	}
}

func (m *membership) send(requests ...*pb.ConsumeRequest) {
	if m.isOpen && !m.hasLeft {
		m.outbox = append(m.outbox, requests...)
	}
}

// The end of assignments.

func (m *membership) isAssigned(p *partition) bool {
	return m.assigned[p.assignment.AssignmentId] == p
}

// release commits the processed records, and then lets other members have the partitions.
func (m *membership) release(now time.Time, partitions ...*partition) {
	if len(partitions) == 0 {
		return
	}
	m.closeOffer()
	m.commit(now)
	setAnnounced(partitions, false)
	ack := &pb.ConsumeRevokeAck{}
	for _, p := range partitions {
		if m.isAssigned(p) {
			ack.AssignmentIds = append(ack.AssignmentIds, p.assignment.AssignmentId)
			delete(m.assigned, p.assignment.AssignmentId)
			m.lose(p)
		}
	}
	if len(ack.AssignmentIds) > 0 {
		m.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_RevokeAck{RevokeAck: ack}})
	}
}

func (m *membership) lose(p *partition) {
	m.drop(p)
	isSame := func(other *partition) bool { return other == p }
	m.unstarted = slices.DeleteFunc(m.unstarted, isSame)
	m.revoked = slices.DeleteFunc(m.revoked, isSame)
	if p.isAnnounced && m.config.OnLost != nil {
		m.lost = append(m.lost, p)
	}
	p.isAnnounced = false
	p.commitError = errMoved
}

// drop removes the records of a partition that the application has not taken.
func (m *membership) drop(p *partition) {
	m.closeOffer()
	m.buffer.drop(p)
}

func (m *membership) loseFormer() {
	for _, p := range m.former {
		m.lose(p)
	}
	m.former = nil
}

// The events of the stream.

// positions returns the offsets at which the next stream continues.
func (m *membership) positions() (positions []*pb.ResumePosition) {
	for _, p := range m.former {
		positions = append(positions, &pb.ResumePosition{
			TopicId:    p.assignment.TopicId,
			Partition:  p.assignment.Partition,
			Generation: p.assignment.Generation,
			NextOffset: p.taken,
		})
	}
	return positions
}

func (m *membership) onOpened() { m.isOpen = !m.isHanging }

// onClosed forgets the stream. The next one may resume its partitions.
func (m *membership) onClosed() {
	for _, p := range m.assigned {
		m.drop(p)
		// The results of a transaction may be lost, so a new stream begins at the committed
		// offsets.
		if m.isTransactional || p.isRevoked || !p.isStarted {
			m.lose(p)
		} else {
			m.former = append(m.former, p)
		}
	}
	clear(m.assigned)
	m.isOpen, m.flow, m.lease = false, flow{}, lease{}
}

// onTooSlow leaves the partitions to other members, after a processing timeout.
func (m *membership) onTooSlow() {
	m.onClosed()
	m.loseFormer()
	m.isHanging = !m.busySince.IsZero()
}

// end ends the membership for good. err is nil after a stop.
func (m *membership) end(err error) {
	m.onClosed()
	m.loseFormer()
	m.hasLeft, m.err = true, cmp.Or(m.err, err)
}

func (m *membership) onResponse(now time.Time, response *response) {
	if m.checkLease(now); !m.isOpen {
		return
	}
	m.lease.noteMessage(now)
	switch content := response.Message.(type) {
	case *pb.ConsumeResponse_Joined:
		m.onJoined(now, content.Joined)
	case *pb.ConsumeResponse_Assigned:
		for _, assignment := range content.Assigned.Assignments {
			if !m.assign(assignment) {
				m.onClosed()
				return
			}
		}
		m.commit(now)
	case *pb.ConsumeResponse_Data:
		m.flow.usedCredit += content.Data.CreditUsedBytes
		if p := m.assigned[content.Data.AssignmentId]; p != nil {
			for _, c := range response.chunks {
				m.buffer.add(p, c)
			}
		}
	case *pb.ConsumeResponse_Committed:
		for _, outcome := range content.Committed.Outcomes {
			if p := m.assigned[outcome.AssignmentId]; p != nil {
				p.confirmed = max(p.confirmed, outcome.GetNextOffset())
				if failure := outcome.GetError(); failure != nil {
					p.commitError = newError(ErrOutcomeUnknown, "%s", failure.Message)
				}
			}
		}
	case *pb.ConsumeResponse_Gap:
		if p := m.assigned[content.Gap.AssignmentId]; p != nil {
			gap := gapOf(p.assignment.Topic, int(p.assignment.Partition), content.Gap)
			m.buffer.add(p, &chunk{nextOffset: content.Gap.ToOffset, gap: gap})
		}
	case *pb.ConsumeResponse_Revoke:
		for _, id := range content.Revoke.AssignmentIds {
			if p := m.assigned[id]; p != nil {
				m.revoke(now, p)
			}
		}
	case *pb.ConsumeResponse_Lost:
		for _, id := range content.Lost.AssignmentIds {
			if p := m.assigned[id]; p != nil {
				delete(m.assigned, id)
				m.lose(p)
			}
		}
	}
	if now.After(m.resumeBy) {
		m.loseFormer()
	}
}

func (m *membership) onJoined(now time.Time, joined *pb.ConsumeJoined) {
	if m.groupID != "" && m.groupID != joined.GroupId {
		// The new group may read other topics, and uses the same generations again.
		failure := newError(ErrNotFound,
			"group %q was deleted and created again: start the consumer again", m.config.Group)
		failure.Reason = "UNKNOWN_GROUP"
		m.end(failure)
		return
	}
	if joined.MemberId != m.memberID {
		m.loseFormer()
	}
	m.groupID, m.memberID = joined.GroupId, joined.MemberId
	m.lease = newLease(now, time.Duration(joined.HeartbeatIntervalMs)*time.Millisecond)
	m.resumeBy = now.Add(time.Duration(joined.SessionTimeoutMs) * time.Millisecond)
}

// assign adds a partition. It returns false if the member must join again.
func (m *membership) assign(assignment *pb.Assignment) bool {
	offset := assignment.NextOffset
	p := &partition{member: m.owner, assignment: assignment}
	p.taken, p.returned, p.processed, p.committed, p.confirmed = offset, offset, offset, offset, offset
	i := slices.IndexFunc(m.former, func(former *partition) bool {
		return former.assignment.TopicId == assignment.TopicId &&
			former.assignment.Partition == assignment.Partition
	})
	if i < 0 && assignment.Resumed {
		// DURABILITY: the member has given up the partition, perhaps with unprocessed records.
		return false
	}
	if i >= 0 {
		if assignment.Resumed {
			p = m.former[i]
			// The last commits of the broken stream may be lost, so they are sent again.
			p.assignment, p.committed, p.isPaused = assignment, p.confirmed, false
		} else {
			m.lose(m.former[i])
		}
		m.former = slices.Delete(m.former, i, i+1)
	}
	if !assignment.Resumed && m.config.OnAssign != nil {
		m.closeOffer()
		m.unstarted = append(m.unstarted, p)
	} else {
		p.isStarted, p.isAnnounced = true, true
	}
	m.assigned[assignment.AssignmentId] = p
	return true
}

func (m *membership) revoke(now time.Time, p *partition) {
	p.isRevoked = true
	m.drop(p)
	isInUse := m.config.ManualCommit || slices.Contains(m.inHand, p)
	if p.isAnnounced && (isInUse || m.config.OnRevoke != nil) {
		m.revoked = append(m.revoked, p)
	} else {
		m.release(now, p)
	}
}
