package python

import (
	"bytes"
	"io"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/exchange"
)

// With the option group_by, each input record is a whole group, and a batch function receives that group's rows. A round
// trip to Python costs more than the call for a small group, so one request covers many groups, as it covers many records
// of a per-record function (see Grouped in batches.py). Each group is still converted by itself, in both directions,
// so the types in an argument or a result never depend on the other groups of its request.

// takesGroups reports whether the function is called for each group.
func (f *functionStep) takesGroups() bool { return len(f.options.GetGroupBy()) > 0 }

// callsOncePerRequest reports whether all records of a request are the argument of one call.
func (f *functionStep) callsOncePerRequest() bool { return f.options.GetBatches() && !f.takesGroups() }

// groupsPerBlock returns how many groups, starting at the given one, form the next block.
func (f *functionStep) groupsPerBlock(groups arrow.RecordBatch, first int) int {
	if !hasResolvedType(groups.Schema().Field(0)) { // unifySchemas would choose one type for the whole block
		return 1
	}
	return exchange.CountGroupsWithin(groups, first, f.maxBlockBytes)
}

// writeGroupsRequest writes a frameCallPerRecord for the groups [from, end).
func (arg *batchArgument) writeGroupsRequest(to io.Writer, request uint32, from, end int) error {
	list := append(newPickle(), opEmptyList, opMark)
	var message bytes.Buffer
	for i := from; i < end; i++ {
		message.Reset()
		if err := arg.writeArgument(&message, request, i, i+1); err != nil {
			return err
		}
		list = append(list.appendBytesHeader(message.Len()), message.Bytes()...)
	}
	list = append(list, opAppends, opStop)

	head := append(newPickle(), opEmptyList).appendBytesHeader(len(list))
	return writeFrame(to, frameCallPerRecord, request, head, list, []byte{opAppend, opStop})
}

// writeGroupResults is like writeResults, but concatenates the groups' tables, which often have a single row. Later
// steps would otherwise spend most of their time on the overhead of each record batch.
func (s *callSession) writeGroupResults(pickles []byte) error {
	out := s.out
	collector := &batchCollector{Writer: out}
	s.out = collector
	err := s.writeResults(pickles)
	s.out = out
	defer releaseBatches(collector.batches)
	if err != nil {
		return err
	}
	return forEachBatch(exchange.CoalesceBatches(iterateBatches(collector.batches...)), s.out.WriteRecords)
}
