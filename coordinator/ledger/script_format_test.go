package ledger_test

import (
	"fmt"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// formatOrder returns an order as a line of a script. It returns "" for orders that scripts omit.
func (h *harness) formatOrder(o ledger.Order) string {
	switch o := o.(type) {
	case ledger.Response:
		s := fmt.Sprintf("answer: job %d, %s", o.Job, responseCodeNames[o.Code])
		if o.AlreadyExisted {
			s += ", it existed"
		}
		return s
	case ledger.AcceptSession:
		return fmt.Sprintf("attached %s: keep %s, drop %s", o.Worker, h.formatFences(o.LeasesToKeep), h.formatFences(o.LeasesToDrop))
	case ledger.RefuseSession:
		return fmt.Sprintf("refuse session %d of %s: %s", o.Session, o.Worker, o.Reason)
	case ledger.Grant:
		if h.stalledSnapshot != nil && o.AfterDurableFacts > h.durableFacts {
			return h.formatGrant(o) + ", once the log has caught up"
		}
		return h.formatGrant(o)
	case ledger.Revoke:
		if o.OnlyIfQueued {
			return fmt.Sprintf("ask %s of %s back: %s", h.formatFence(o.Fence), o.Worker, o.Reason)
		}
		return fmt.Sprintf("revoke %s of %s: %s", h.formatFence(o.Fence), o.Worker, o.Reason)
	case ledger.AcknowledgeOutcome:
		if o.RefusalReason != "" {
			return fmt.Sprintf("refuse %s of %s: %s", h.formatFence(o.Fence), o.Worker, o.RefusalReason)
		}
		return fmt.Sprintf("acknowledge %s of %s", h.formatFence(o.Fence), o.Worker)
	case ledger.PermitCalls:
		return fmt.Sprintf("permit %d calls of job %d on %s", o.Calls, o.Job, o.Worker)
	case ledger.AnnounceStageEnded:
		return fmt.Sprintf("end the processes of stage %d of job %d", o.Stage, o.Job)
	case ledger.DrainWorker:
		return fmt.Sprintf("drain %s within %v", o.Worker, o.Timeout)
	case ledger.SpillOutputs:
		return fmt.Sprintf("spill %d bytes of stage %d [%d,%d) of job %d", len(o.Data), o.Range.Stage, o.Range.From, o.Range.To, o.Range.Job)
	case ledger.DropStageOutputs:
		return fmt.Sprintf("drop the outputs of stage %d of job %d", o.Stage, o.Job)
	case ledger.MigrateOutputs:
		return fmt.Sprintf("ask %s to migrate the outputs of job %d", o.Worker, o.Job)
	case ledger.RepairOutput:
		return fmt.Sprintf("ask %s to repair %s", o.Worker, o.Object)
	case ledger.DropShuffleCopy:
		return fmt.Sprintf("drop the copy of stage %d [%d,%d) on %s", o.Range.Stage, o.Range.From, o.Range.To, o.Worker)
	case ledger.DropLocalOutputs:
		return fmt.Sprintf("drop %v on %s", o.Objects, o.Worker)
	case ledger.DropObjects:
		return fmt.Sprintf("drop %v", o.Objects)
	case ledger.AnnounceJobEnded:
		s := fmt.Sprintf("job %d is %s", o.Job, phaseNames[o.Phase])
		if o.DropOutputs {
			s += ", and its outputs go"
		}
		return s
	case ledger.AnnounceJobForgotten:
		return fmt.Sprintf("job %d is forgotten", o.Job)
	}
	return ""
}

var (
	phaseNames        = [...]string{"nowhere", "planning", "running", "committing", "done", "failed", "cancelled"}
	responseCodeNames = [...]string{"ok", "not found", "forgotten", "ended", "full", "running", "nothing", "memory full", "being placed", "too many are kept", "stale", "busy"}
	leaseKindNames    = [...]string{"", "plan", "process", "merge", "bisect", "dead-letter", "execute"}
	workerStateNames  = [...]string{"nothing", "ready", "cordoned", "draining", "disk_pressure", "suspected", "disconnected", "unattached"}
	sessionStateNames = [...]string{"none", "alive", "silent", "broken"}
)

func (h *harness) formatGrant(o ledger.Grant) string {
	x := o.Lease
	batchName := fmt.Sprintf("%d/%d", x.Range.Job, x.Batch)
	name := fmt.Sprintf("%s#%d", batchName, x.Attempt)
	h.leases[name], h.leases[batchName] = x, x
	s := fmt.Sprintf("grant %s to %s: %s", name, o.Worker, leaseKindNames[x.Kind])
	if x.Kind != model.KindPlan && x.Kind != model.KindExecute {
		s += fmt.Sprintf(" stage %d [%d,%d)", x.Range.Stage, x.Range.From, x.Range.To)
	}
	if n := len(x.Splits); n > 1 {
		s += fmt.Sprintf(" of files %d to %d", x.Splits[0].Fragment, x.Splits[n-1].Fragment)
	} else if n == 1 && x.Range.Stage > 1 {
		s += fmt.Sprintf(" of file %d", x.Splits[0].Fragment)
	}
	if len(x.Inputs) > 0 {
		s += " of" + formatOutputs(x.Inputs)
	}
	for _, table := range x.TableOutputs {
		s += ", table" + formatOutputs(table.Outputs)
	}
	if x.Kind == model.KindProcess && x.FleetSlots > 0 {
		s += fmt.Sprintf(", for a fleet of %d", x.FleetSlots)
	}
	if x.DeadLetterBudget > 1<<62 {
		s += ", may skip any"
	} else if x.DeadLetterBudget > 0 {
		s += fmt.Sprintf(", may skip %d", x.DeadLetterBudget)
	}
	if x.Partner != nil {
		s += ", copy to " + x.Partner.Worker
	}
	if x.MayRestart {
		s += ", may restart"
	}
	if x.Kind == model.KindDeadLetter {
		s += fmt.Sprintf(" after %d failures: %s", x.FailureCount, x.Failure.Message)
	}
	if limit := x.Timeout.AsDuration(); limit > 0 && (x.Kind != model.KindPlan || limit != ledger.DefaultConfig().PlanTimeout) {
		s += fmt.Sprintf(" within %v", limit)
	}
	if x.GpuMask != 0 {
		s += fmt.Sprintf(" on GPUs %#b", x.GpuMask)
	}
	if x.TimeLimitForNewCalls != nil {
		s += fmt.Sprintf(", calls for %v", x.TimeLimitForNewCalls.AsDuration().Round(time.Millisecond))
	}
	if x.IsLastCall {
		s += ", last call"
	}
	if x.SharesSlot {
		s += ", slot sharer"
	} else if x.Slots != 1 {
		s += fmt.Sprintf(", %d slots", x.Slots)
	}
	return s
}

func formatOutputs(list []*workpb.Output) (s string) {
	for _, o := range list {
		s += " " + o.Object + string(o.InlineData)
	}
	return s
}

// formatFence returns the name that scripts use for a lease, which consists of its batch and its attempt.
func (h *harness) formatFence(f model.Fence) string {
	for name, x := range h.leases {
		if model.FenceFromProto(x.Fence) == f && strings.Contains(name, "#") {
			return name
		}
	}
	return fmt.Sprint(f)
}

func (h *harness) formatFences(list []model.Fence) string {
	if len(list) == 0 {
		return "none"
	}
	var s []string
	for _, f := range list {
		s = append(s, h.formatFence(f))
	}
	return strings.Join(s, " ")
}

// formatJob returns a job's state as one line.
func (h *harness) formatJob(id model.JobID) string {
	v, ok := h.ledger.JobView(id, h.now)
	if !ok {
		return "there is no such job"
	}
	c := v.Stats.Counters
	s := fmt.Sprintf("%s: %d batches done, %d running, %d of %d positions, %d records in, %d out, %d retries",
		phaseNames[v.Phase], v.Stats.FinishedBatches, v.Stats.ActiveLeases, v.Stats.WorkDone, v.Stats.WorkTotal, c.RecordsIn, c.RecordsOut, v.UserVisibleRetries)
	for name, n := range map[string]int64{"skipped": c.RecordsSkipped, "merges": v.Stats.FinishedMerges, "wasted": v.Stats.DiscardedAttempts} {
		if n > 0 {
			s += fmt.Sprintf(", %d %s", n, name)
		}
	}
	if v.IsPaused {
		s += ", paused"
	}
	if v.Stats.StreamStatusText != "" {
		s += ", status " + v.Stats.StreamStatusText
	}
	if v.LastLostShuffleServer != "" {
		s += ", started again without " + v.LastLostShuffleServer
	}
	if v.FailureRequiringWiderTypes != nil {
		s += fmt.Sprintf(", started again with %s", v.FailureRequiringWiderTypes.Widenings[0].Wider)
	}
	if v.Failure != nil {
		s += fmt.Sprintf("; %s: %s", v.Failure.Reason, v.Failure.Detail.GetMessage())
	}
	for _, x := range v.IneligibleWorkers {
		s += fmt.Sprintf("; %s can't: %s", x.Worker, x.Reason)
	}
	return s
}

func (h *harness) printDone(durable *state.Stage) {
	for _, x := range durable.DoneRanges.List {
		h.output = append(h.output, fmt.Sprintf("[%d,%d) %d outputs: %s%s", x.From, x.To, x.Value.GetBatchCount(), x.Value.GetObject(), x.Value.GetInlineData()))
	}
	h.output = append(h.output, fmt.Sprintf("complete up to %d", durable.DonePrefixEnd))
}

func (h *harness) printWorkers() {
	for _, w := range h.ledger.WorkerViews(h.now) {
		s := fmt.Sprintf("%s is %s: session %s, gossip %s; %d running, %d waiting, %d done, %d failed",
			w.Worker.ID, workerStateNames[w.State], sessionStateNames[w.Session], gossipStateName(w.GossipState()), w.RunningLeases, w.QueuedLeases, w.FinishedBatches, w.FailedAttempts)
		if w.StateReason != "" {
			s += "; " + w.StateReason
		}
		h.output = append(h.output, s)
	}
}

func gossipStateName(o pb.GossipState) string {
	for name, x := range gossipStatesByName {
		if x == o {
			return name
		}
	}
	return fmt.Sprint(time.Duration(o))
}
