package history

import (
	"cmp"
	"path"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// inheritItems adds the failed items that are in the job's durable state.
func (c *History) inheritItems() {
	j := c.job
	c.lacksHistory = j.Plan != nil || j.Reopened > 0
	add := func(records int64, reports []*pb.Failure) {
		for _, f := range reports {
			for _, bad := range f.BadRecords {
				// Add no more items than there are bad records. If a stage ran again, it may have reported a
				// record twice.
				records--
				if records >= 0 {
					c.ended.addFailed(ofBadRecord(bad))
				}
			}
		}
	}
	all, broken := badRecords(j)
	add(broken, j.Breaks)
	add(all-broken, j.Skips)
	for n := 1; n < len(j.Stages) && !j.StagePlan(n).Cut.GetSerial(); n++ {
		for _, x := range j.Stages[n].Failed.List {
			f := x.Value.Detail
			it := item{stage: n, attempts: x.Value.Spent, err: clip(f.GetMessage()), badData: x.Value.Class == model.ClassBadData}
			if x.Value.Calls > 0 && len(f.GetBadRecords()) > 0 {
				it = it.then(ofBadRecord(f.BadRecords[0]))
				it.attempts += j.StagePlan(n).Calls.GetRetries()
			}
			c.stage(n).histories.put(x.From, x.To, it)
		}
	}
}

// itemTable returns a new message with the job's items.
func (c *History) itemTable(running []Running, at model.Time) *pb.ItemTable {
	fatal := c.fatalItems()
	// The job's latest retry failed and was undone. Show the durable state instead of this history, because the
	// records that the retry recovered are dead-lettered again.
	if c.job.HasEarlierResult() {
		c = New(c.job, 0)
		fatal = nil
	}
	table := &pb.ItemTable{LacksHistory: c.lacksHistory}
	bytes := 0
	files := map[string]*workpb.Fragment{}
	for _, f := range c.job.Plan.Fragments[:min(len(c.job.Plan.Fragments), maxItems)] {
		files[f.Path] = f
	}
	add := func(state pb.ItemState, items []item, all int64) {
		all = max(all, int64(len(items)))
		for _, it := range items {
			if f := files[it.file]; f != nil && it.file != "" {
				it.file = clip(givenName(f))
			}
			bytes += it.bytes()
			if len(table.Rows) == maxItems || bytes > maxItemBytes {
				break
			}
			table.Rows = append(table.Rows, c.row(it, state))
			all--
		}
		if all > 0 {
			table.Unlisted = append(table.Unlisted, &pb.ItemCount{State: state, Items: all})
		}
	}
	bad, _ := badRecords(c.job)
	active, busy := c.runningItems(running, at)
	// Add the running items first, so that a stuck item is listed even if the table fills up.
	add(itemRunning, active[:min(len(active), maxRunning)], int64(len(active)))
	add(itemFailed, slices.Concat(fatal, c.ended.failed), bad+int64(len(fatal)))
	add(itemUnfinished, c.unfinishedItems(busy), 0)
	add(itemRetried, c.ended.retried, c.ended.allRetried)
	add(itemDone, c.ended.slowest, c.ended.allDone)
	slices.SortStableFunc(table.Rows, protocol.CompareItems)
	return table
}

// fatalItems returns the items that caused the job to fail.
func (c *History) fatalItems() (items []item) {
	fault := c.job.Fault
	r := model.RangeOf(fault.GetRange())
	if r.Stage == 0 || r.Stage >= len(c.job.Stages) {
		return nil
	}
	history := c.peek(r.Stage).histories.of(r)
	bad := fault.Detail.GetBadRecords()
	for _, b := range bad {
		items = append(items, history.then(ofBadRecord(b)))
	}
	if len(bad) > 0 || c.job.StagePlan(r.Stage).Cut.GetSerial() {
		return items
	}
	if history.name == "" && len(fault.Inputs) == 1 {
		history.name = clip(givenName(fault.Inputs[0].Source))
	}
	history.err = clip(cmp.Or(history.err, fault.Detail.GetMessage(), fault.Reason))
	return []item{history}
}

// runningItems returns the items that are being processed, oldest first. The result busy holds the positions of
// these items, with one set for each stage.
func (c *History) runningItems(running []Running, at model.Time) (items []item, busy []batching.Set) {
	busy = make([]batching.Set, len(c.job.Stages))
	for _, x := range running {
		if !x.HasItems {
			continue
		}
		if history := c.peek(x.stage).histories.of(x.Range); x.reported || history.attempts > 0 {
			history.worker = x.Worker
			items = append(items, history.then(x.item(at)))
			busy[x.stage].Add(x.Range.From, x.Range.To)
		}
	}
	slices.SortStableFunc(items, func(a, b item) int { return cmp.Compare(b.took, a.took) })
	return items, busy
}

// unfinishedItems returns the items that were attempted, and are neither running nor done. It leaves out the item
// that caused the job to fail.
func (c *History) unfinishedItems(busy []batching.Set) (items []item) {
	fault := model.RangeOf(c.job.Fault.GetRange())
	for n, g := range c.job.Stages[:min(len(c.stages), len(c.job.Stages))] {
		if n == fault.Stage {
			busy[n].Add(fault.From, fault.To)
		}
		for _, x := range c.stages[n].histories.List {
			// Skip complete stages. A LIMIT can complete a stage while some of its items are unfinished.
			if !g.Complete() && !busy[n].Overlaps(x.From, x.To) {
				items = append(items, x.Value)
			}
		}
	}
	return items
}

func (c *History) row(it item, state pb.ItemState) *pb.Item {
	switch {
	case it.file != "" && c.job.Plan.GetFormat() == pb.Format_FORMAT_FILES:
		// Show the file's name instead of the record. A function's record holds more than just that name.
		if path.Base(it.name) != path.Base(it.file) || strings.HasPrefix(it.name, `{"`) {
			it.name = it.file
		}
		it.file = ""
		it.offset = 0
	case it.isRecord:
	case it.name == "":
		it.name = "a batch of stage " + stageName(c.job.Plan, it.stage)
	case it.isPart:
		it.name = clip("a part of " + it.name)
	}
	return &pb.Item{
		Name: it.name, File: it.file, Offset: it.offset, State: state, Stage: uint32(it.stage),
		Attempts: it.attempts, Time: model.Limit(it.took), Error: it.err, Worker: string(it.worker),
	}
}
