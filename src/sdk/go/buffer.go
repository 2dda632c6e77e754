package quipu

import (
	"slices"
	"sync/atomic"

	pb "quipu/v1"
)

// partition is an assigned partition. The mutex of its member protects it.
type partition struct {
	member     *member
	assignment *pb.Assignment
	// Each offset is the one after the last record in that state. Unlike returned, taken includes
	// offsets without a record for the application, for example filtered ones. committed was sent
	// on the open stream.
	taken, returned, processed, committed, confirmed uint64
	commitError                                      error
	isRevoked, isPaused                              bool
	// isStarted is false until the application has had the chance to choose the first offset.
	// isAnnounced is true while the application knows of the assignment, and not of its end.
	isStarted, isAnnounced bool
	chunks                 []*chunk
	bytes                  int
	// lastArrival is the number of its latest chunk, counted over all partitions.
	lastArrival uint64
}

func (p *partition) name() TopicPartition {
	return TopicPartition{p.assignment.Topic, int(p.assignment.Partition)}
}

func namesOf(partitions []*partition) []TopicPartition {
	names := make([]TopicPartition, len(partitions))
	for i, p := range partitions {
		names[i] = p.name()
	}
	return names
}

// markProcessed marks the records before an offset as processed.
func (p *partition) markProcessed(nextOffset uint64) {
	p.processed = max(p.processed, nextOffset)
	if p.processed >= p.returned {
		p.processed = max(p.processed, p.taken)
	}
}

// buffer has the chunks of all partitions, which take turns.
type buffer struct {
	count, bytes int
	arrivals     uint64
	// ready are the partitions that have chunks.
	ready []*partition
	// served is the partition whose records were taken last.
	served *partition
	// emptied are the chunks whose last records the application is processing.
	emptied []*chunk
}

func (b *buffer) add(p *partition, added *chunk) {
	if len(p.chunks) == 0 {
		b.ready = append(b.ready, p)
	}
	b.arrivals++
	p.lastArrival = b.arrivals
	p.chunks = append(p.chunks, added)
	p.bytes += added.bytes
	b.bytes += added.bytes
	b.count += added.count
}

// take removes up to count records from the first chunk of the first partition, which is decoded.
func (b *buffer) take(count int) []Record {
	p := b.ready[0]
	b.served = p
	first := p.chunks[0]
	count = min(count, first.count)
	records := first.records[:count:count]
	first.records = first.records[count:]
	first.count -= count
	b.count -= count
	if count > 0 {
		p.returned = uint64(records[count-1].Offset) + 1
		p.taken = p.returned
	}
	if first.count == 0 {
		b.emptied = append(b.emptied, first)
		p.taken = first.nextOffset
		p.chunks[0], p.chunks = nil, p.chunks[1:]
		p.bytes -= first.bytes
		b.bytes -= first.bytes
		if len(p.chunks) == 0 {
			b.ready = b.ready[1:]
		}
	}
	return records
}

// freeEmptied lets later chunks reuse the memory of those that the application has finished.
func (b *buffer) freeEmptied() {
	for _, c := range b.emptied {
		c.free()
	}
	b.emptied = slices.Delete(b.emptied, 0, len(b.emptied))
}

// rotate gives the next partition its turn.
func (b *buffer) rotate() {
	if len(b.ready) > 1 && b.ready[0] == b.served {
		b.ready = append(b.ready[1:], b.ready[0])
	}
}

// drop removes the chunks of a partition.
func (b *buffer) drop(p *partition) {
	b.ready = slices.DeleteFunc(b.ready, func(other *partition) bool { return other == p })
	for _, dropped := range p.chunks {
		b.count -= dropped.count
	}
	b.bytes -= p.bytes
	p.chunks, p.bytes = nil, 0
}

// offer lets a loop over single records take the next ones of a chunk without the member's mutex,
// which would cost more than decoding them.
type offer struct {
	count int
	left  atomic.Int64
}

func (o *offer) open(count int) {
	o.count = count
	o.left.Store(int64(count))
}

// take takes one record, unless none is left. It is the only method that needs no lock.
func (o *offer) take() bool { return o.left.Add(-1) >= 0 }

// close withdraws the offer, and returns the number of records that were taken.
func (o *offer) close() int {
	taken := o.count - int(max(o.left.Swap(0), 0))
	o.count = 0
	return taken
}
