package placement

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Items is a job's progress in files, invocations or records. Total is 0 if it is unknown.
type Items struct {
	Unit        string
	Done, Total int64
}

// CountItems returns the job's progress in files, invocations or records. It counts the input of finished batches. The
// argument is the first stage's layout, or nil if that stage is not running.
func (v *Job) CountItems(layout *batching.Layout) Items {
	items := Items{Unit: protocol.UnitRecord, Done: v.Stats.Counters.RecordsIn}
	if v.Plan == nil || v.Plan.Stages[0].Scan != nil || v.Plan.Stages[0].Cut.GetSerial() {
		return items
	}
	s := v.Plan.Stages[0]
	g := v.Stages[1]
	runsEach := len(s.Steps) > 0 && s.Steps[0].GetCommand().GetEach()
	runsProgram := slices.ContainsFunc(s.Steps, func(step *workpb.Step) bool { return step.GetCommand() != nil })
	switch {
	case v.RecordsAreFiles():
		items.Unit = protocol.UnitFile
		items.Total = int64(v.Fragments)
	case runsProgram && s.Cut.GetWholeFiles() && !runsEach:
		items = Items{protocol.UnitFile, v.filesDone(layout), int64(v.Fragments)}
	case runsEach:
		items.Unit = protocol.UnitInvocation
		items.Total = v.records()
	default:
		items.Total = v.records()
	}
	// The stage may have finished without reading all input, so make the total match the count.
	if g.Complete() {
		items.Total = items.Done
	}
	return items
}

// RecordsAreFiles reports whether each file of the input is one record.
func (v *Job) RecordsAreFiles() bool { return v.Plan.GetFormat() == pb.Format_FORMAT_FILES }

// filesDone counts the files that the job's first stage has finished. The batches of that stage must consist of
// whole files.
func (v *Job) filesDone(layout *batching.Layout) (n int64) {
	s := v.Plan.Stages[0]
	g := v.Stages[1]
	switch {
	case g.Complete() && s.PrefixLimit == nil:
		return int64(v.Fragments)
	case layout == nil: // an ended job has no layout, so estimate the count from the number of batches
		return min(g.Batches*int64(max(s.Cut.GetMaxFiles(), 1)), int64(v.Fragments))
	}
	for _, x := range g.Done.List {
		n += int64(layout.Finished(x.From, x.To))
	}
	return n
}

// records returns the number of records in the input, or 0 if the plan doesn't know that number.
func (v *Job) records() (n int64) {
	if len(v.Plan.Fragments) != v.Fragments {
		return 0
	}
	for _, f := range v.Plan.Fragments {
		if f.Records < 0 {
			return 0
		}
		n += f.Records
	}
	return n
}
