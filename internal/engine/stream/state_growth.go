package stream

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lets inferred columns grow. The reader refuses each record that the columns can't hold exactly, such as 9.99
// in a BIGINT column. The driver handles such a record in three steps:
//
//  1. It notices the record. If the steps call the user's code, it scans each bundle before queuing it (admitInput), so
//     that no call is repeated. SQL has no side effects, so the driver instead scans only the bundles that turn out to
//     have bad records (checkNextResultForGrowth), and the steady path costs nothing.
//  2. It returns the bundle and all later ones to the buffer, and waits for the earlier ones.
//  3. It decides whether the state and the sink can follow (decideGrowth, state_growth_check.go). If they can, the
//     stream continues with the new columns (state_evolution.go). Otherwise it stops before the record, so that an
//     updated job can process it. However, no other job could read standard input again, so there the record becomes a
//     dead letter.

// maxRefusals limits how many refused changes a driver remembers. After that, it refuses every change.
const maxRefusals = 1000

// growthState is what a driver knows about the growth of its columns.
type growthState struct {
	replan func(context.Context, []*workpb.Column) (*workpb.Plan, []string, error) // see Deps.ReplanForColumns
	// refusals maps the declaration of each refused change to the reason.
	refusals map[string]string
	// undecidedBytes is the size of the input at the front of the buffer that waits for decideGrowth.
	undecidedBytes int64
	// mustStop means that the stream has seen a record before which it will stop.
	mustStop bool
	// needsBookmarkCopy means that the bookmark may still have earlier columns.
	needsBookmarkCopy bool
}

func (g *growthState) isDecisionDue() bool { return g.undecidedBytes > 0 }

// canReadInputAgain reports whether a later job can read the records that this job leaves unprocessed.
func (st *statelessSteps) canReadInputAgain() bool { return !st.job.GetSpec().GetSource().GetStdin() }

// screenInput returns how many bytes at the start of chunks can be processed without a decision about the columns. It
// also explains, by position, the misfits among them, which will become dead letters.
func (l *leasedDriver) screenInput(chunks []sources.Chunk) (readyBytes int64, refusedRecords map[int64]string) {
	columns := l.job.GetPlan().GetColumns()
	refusedRecords = map[int64]string{}
	for m := range l.findMisfits(chunks, columns) {
		switch reason := l.knownRefusal(columns, m.changed); {
		case reason == "":
			return 0, nil
		case l.canReadInputAgain():
			return m.offset, nil
		default:
			refusedRecords[m.position] = reason
		}
	}
	return totalChunkBytes(chunks), refusedRecords
}

// admitInput returns the part of a bundle's input that may be queued, and the result of screenInput for that part. It
// returns the rest to the buffer.
func (l *leasedDriver) admitInput(chunks []sources.Chunk) (admitted []sources.Chunk, refusedRecords map[int64]string) {
	mustScreen := isDistributed(l.plan) || l.growth.mustStop || slices.ContainsFunc(chunks, l.hasUnknownHeader)
	if !mustScreen || !l.mayGrow() {
		return chunks, nil
	}

	readyBytes, refusedRecords := l.screenInput(chunks)
	if readyBytes == totalChunkBytes(chunks) {
		return chunks, refusedRecords
	}
	admitted, rest := splitChunksAt(chunks, readyBytes)
	l.inputBuffer.PutBack(rest)
	l.growth.undecidedBytes = totalChunkBytes(rest)
	return admitted, refusedRecords
}

// checkNextResultForGrowth examines the result at the front of the queue, if it is finished. If the bundle has a record
// that needs a decision about the columns, the whole queue returns to the buffer.
func (l *leasedDriver) checkNextResultForGrowth() {
	var task *queueTask
	for entry := range l.pool.queue.All() {
		task = entry.Value
		break
	}
	if task == nil || task.result == nil || len(task.result.badRecords) == 0 {
		return
	}

	mayNeedGrowth := func(bad *processor.BadRecord) bool { return textreader.MayNeedGrowth(bad.Cause) }
	if task.refusedRecords == nil && slices.ContainsFunc(task.result.badRecords, mayNeedGrowth) && l.mayGrow() {
		var readyBytes int64
		readyBytes, task.refusedRecords = l.screenInput(task.bundle.chunks)
		if readyBytes < task.inputBytes && !isDistributed(l.plan) {
			l.returnQueuedInput()
			l.growth.undecidedBytes = task.inputBytes
			return
		}
	}
	for _, bad := range task.result.badRecords {
		if reason, isRefused := task.refusedRecords[bad.Offset]; isRefused {
			bad.Reason = reason
		}
	}
}

// returnQueuedInput empties the queue, and returns the input of its bundles to the buffer.
func (d *driver) returnQueuedInput() {
	var chunks []sources.Chunk
	for entry := range d.pool.queue.All() {
		if result := entry.Value.result; result != nil {
			result.output.Release()
		}
		if !entry.IsWindowClose {
			chunks = append(chunks, entry.Value.bundle.chunks...)
		}
	}
	d.pool.queue.Clear()
	d.pool.hasFailedBundle = false
	d.inputBuffer.PutBack(chunks)
}

// decideGrowth accepts or refuses the changes that the buffered records need. It looks at all of them, so that one
// new driver serves as many as possible. The queue must be settled.
func (l *leasedDriver) decideGrowth() (endsLease bool, _ error) {
	chunks := l.inputBuffer.Take(math.MaxInt64, time.Now().Add(-l.minRecordAge), nil)
	l.inputBuffer.PutBack(chunks)
	l.growth.undecidedBytes = 0

	// Planning is slow, so first try all changes at once.
	columns, stop, err := l.growColumns(chunks, func([]*workpb.Column, *misfit) (string, error) { return "", nil })
	if err != nil {
		return false, err
	}
	if columns != nil {
		obstacle, err := l.findGrowthObstacle(columns)
		if obstacle != "" {
			columns, stop, err = l.growColumns(chunks, l.checkChange)
		}
		if err != nil {
			return false, err
		}
	}

	switch {
	case columns != nil:
		l.beginSchemaEvolution(columns)
		return true, nil
	case stop == nil:
		return false, nil
	}

	// Stop before the record, but only once the earlier records are processed and a checkpoint covers them.
	l.growth.mustStop = true
	switch {
	case stop.offset > 0:
		return false, nil
	case l.hasAppliedBundle:
		return true, nil
	}
	return false, processor.Fatal("the stream stops before the record%s: %s", format.FormatPosition(stop.file, stop.position), stop.refusal)
}

// growColumns applies the changes that the records in chunks need, except those that are refused, either earlier or by
// check. It returns nil if nothing has changed. If the stream must stop before a record, it ends there and returns that
// record too.
func (l *leasedDriver) growColumns(
	chunks []sources.Chunk, check func([]*workpb.Column, *misfit) (refusal string, _ error),
) (grown []*workpb.Column, stop *misfit, err error) {
	columns := l.job.GetPlan().GetColumns()
	for hasChanged := true; hasChanged; {
		hasChanged = false
		for m := range l.findMisfits(chunks, columns) {
			m.refusal = l.knownRefusal(columns, m.changed)
			if m.refusal == "" {
				m.refusal, err = check(columns, &m)
			}
			if err != nil {
				return nil, nil, err
			}
			if m.refusal != "" && l.canReadInputAgain() {
				return grown, &m, nil
			}

			// Continue at the same record with the new columns, because it may need a further change.
			if m.refusal == "" {
				columns = format.WithColumns(columns, m.changed)
				grown = columns
				hasChanged = true
				_, chunks = splitChunksAt(chunks, m.offset)
				break
			}
		}
	}
	return grown, nil, nil
}

// checkChange returns why the columns can't change as a misfit needs, and remembers that refusal. It returns "" if they
// can. As in a finite job, it may choose a DECIMAL if a DOUBLE would round some integers.
func (l *leasedDriver) checkChange(columns []*workpb.Column, m *misfit) (refusal string, _ error) {
	needed := format.DeclareColumns(m.changed)
	obstacle, err := l.findGrowthObstacle(format.WithColumns(columns, m.changed))
	for i := 0; i < len(m.changed) && obstacle == roundingObstacle; i++ {
		// Only some of the columns may need a DECIMAL, so ask for each one alone.
		one := m.changed[i : i+1]
		if own, _ := l.findGrowthObstacle(format.WithColumns(columns, one)); own == roundingObstacle {
			m.changed = format.WithColumns(m.changed, withExactDecimals(one))
			obstacle, err = l.findGrowthObstacle(format.WithColumns(columns, m.changed))
		}
	}
	if obstacle == "" {
		return "", err
	}
	l.growth.refusals[needed] = explainRefusal(m.changed, obstacle)
	return l.growth.refusals[needed], nil
}

// knownRefusal returns why the columns can't change in the given way, or "" if only findGrowthObstacle can tell.
func (d *driver) knownRefusal(columns, changed []*workpb.Column) string {
	if refusal, isKnown := d.growth.refusals[format.DeclareColumns(changed)]; isKnown {
		return refusal
	}
	if refusal := checkFieldLimit(columns, changed); refusal != "" {
		return refusal
	}
	if len(d.growth.refusals) >= maxRefusals {
		return explainRefusal(changed, fmt.Sprintf("the stream has already refused %d other changes", maxRefusals))
	}
	return ""
}

// maxDeclarationBytes limits the value of --types in a message, so that the message is not truncated.
const maxDeclarationBytes = 600

// explainRefusal returns the error for a record whose columns the stream can't adopt.
func explainRefusal(changed []*workpb.Column, obstacle string) string {
	declaration := format.DeclareColumns(changed)
	if len(declaration) > maxDeclarationBytes { // JSON can hold the same values
		declaration = format.DeclareColumns([]*workpb.Column{{Name: changed[0].GetName(), Type: "JSON"}})
	}
	advice := note.FormatFlag("", "types", declaration)
	if strings.Contains(declaration, "STRUCT(") {
		advice += " (a declared STRUCT ignores any other fields, whereas the type JSON keeps them)"
	}
	return fmt.Sprintf("it needs other columns, but %s: declare them with %s, and start the stream over with another output; "+
		"or select only the other columns", obstacle, advice)
}
