package quipu

import (
	"slices"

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
	messages                                         []*message
	bytes                                            int
	// lastArrival is the number of its latest message, counted over all partitions.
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
		p.processed = p.taken
	}
}

// message is a gap, or the records of one message that the application has not taken.
type message struct {
	records    []Record
	bytes      int
	nextOffset uint64
	gap        *Gap
}

// buffer has the messages of all partitions, which take turns.
type buffer struct {
	count, bytes int
	arrivals     uint64
	// ready are the partitions that have messages.
	ready []*partition
	// served is the partition whose records were taken last.
	served *partition
}

func (b *buffer) add(p *partition, added *message) {
	if len(p.messages) == 0 {
		b.ready = append(b.ready, p)
	}
	b.arrivals++
	p.lastArrival = b.arrivals
	p.messages = append(p.messages, added)
	p.bytes += added.bytes
	b.bytes += added.bytes
	b.count += len(added.records)
}

// take removes up to count records from the first message of the first partition.
func (b *buffer) take(count int) []Record {
	p := b.ready[0]
	b.served = p
	first := p.messages[0]
	count = min(count, len(first.records))
	records := first.records[:count:count]
	first.records = first.records[count:]
	b.count -= count
	for i := range records {
		records[i].source = p
		p.returned = uint64(records[i].Offset) + 1
		p.taken = p.returned
	}
	if len(first.records) == 0 {
		p.taken = first.nextOffset
		p.messages[0], p.messages = nil, p.messages[1:]
		p.bytes -= first.bytes
		b.bytes -= first.bytes
		if len(p.messages) == 0 {
			b.ready = b.ready[1:]
		}
	}
	return records
}

// rotate gives the next partition its turn.
func (b *buffer) rotate() {
	if len(b.ready) > 1 && b.ready[0] == b.served {
		b.ready = append(b.ready[1:], b.ready[0])
	}
}

// drop removes the messages of a partition.
func (b *buffer) drop(p *partition) {
	b.ready = slices.DeleteFunc(b.ready, func(other *partition) bool { return other == p })
	for _, dropped := range p.messages {
		b.count -= len(dropped.records)
	}
	b.bytes -= p.bytes
	p.messages, p.bytes = nil, 0
}
