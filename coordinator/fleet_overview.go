package coordinator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/redact"
)

// The overview summarizes the cluster for the web page. It consists of current counts, a history of slot usage, and a
// list of attention items: problems that someone should look at, such as a failed job or a worker with a full disk.

// The usage history of a cluster covers 10 minutes.
const (
	usageMeasureInterval  = time.Second
	measurementsPerSample = 5
	maxUsageSamples       = 120
)

// Limits for the overview's list of items that need attention.
const (
	maxAttentionItems = 20
	// maxAttentionItemsPerKind limits how many attention items of one kind the overview lists. This keeps, for example,
	// many failed jobs from crowding out a worker under disk pressure.
	maxAttentionItemsPerKind = 5
	maxAttentionTextBytes    = 300
	// failedJobDisplayPeriod is how long the overview lists a job that has failed, or has finished with failed items.
	failedJobDisplayPeriod = 24 * time.Hour
	// waitingJobDisplayDelay is the age at which the overview starts to list a job that has no running batch.
	waitingJobDisplayDelay = 5 * time.Second
)

// slotUsageHistory records how busy the cluster has been recently.
type slotUsageHistory struct {
	samples                       []*pb.ClusterSample
	measurementCount, busySlotSum int // sums for the next sample
}

// recordSlotUsage adds the cluster's current load to the usage history. It passes no event to the ledger.
func (l *leader) recordSlotUsage() {
	history := &l.slotUsageHistory
	usage := l.ledger.SlotUsage()
	history.busySlotSum += usage.BusySlots
	history.measurementCount++
	if history.measurementCount < measurementsPerSample {
		return
	}

	// Turn the measurements into a sample, and drop the oldest sample if the history is full.
	now := l.now.Add(activeclock.Since(l.clockAdvancedAt))
	_, wantedWorkers := l.ledger.WantedSlotsAndWorkers(nil, now)
	samples := append(history.samples, &pb.ClusterSample{
		Time:          wire.TimeToProto(now.Add(l.ledger.State().ClockSkew)),
		Workers:       uint32(usage.Workers),
		WantedWorkers: uint32(wantedWorkers),
		Slots:         uint32(usage.Slots),
		BusySlots:     float32(history.busySlotSum) / measurementsPerSample,
	})
	*history = slotUsageHistory{samples: samples[max(len(samples)-maxUsageSamples, 0):]}
}

// buildOverview describes the cluster. The counts cover all jobs, but texts are included only for jobs that the caller
// may read.
func (in *inspectCall) buildOverview() *pb.Overview {
	usage := in.ledger.SlotUsage()
	_, wantedWorkers := in.ledger.WantedSlotsAndWorkers(nil, in.now)
	caller, usesTLS := identity.PeerFromContext(in.callCtx)
	overview := &pb.Overview{
		Now:           wire.TimeToProto(in.now.Add(in.ledger.State().ClockSkew)),
		Workers:       uint32(usage.Workers),
		WantedWorkers: uint32(wantedWorkers),
		Slots:         uint32(usage.Slots),
		BusySlots:     uint32(usage.BusySlots),
		History:       slices.Clone(in.slotUsageHistory.samples),
		MayOperate:    !usesTLS || caller.HasAnyRole(identity.Operator),
	}
	for _, p := range in.ledger.Pools() {
		row, _ := redact.MessageExcerpt(nil, p, maxInspectRowBytes)
		overview.Pools = append(overview.Pools, row)
	}

	// Count the jobs, and collect those that need attention.
	var failed, partial, waiting, behind []*state.Job
	for _, j := range in.ledger.State().Jobs {
		switch hasEndedRecently := j.Phase.HasEnded() && in.now.Sub(j.EndedAt) < failedJobDisplayPeriod; {
		case hasEndedRecently && j.ClientVisibleState() == pb.JobState_JOB_STATE_FAILED:
			failed = append(failed, j)
		case hasEndedRecently && hasUnresolvedFailedItems(j):
			partial = append(partial, j)
		case j.Phase.HasEnded():
			// Other ended jobs are not shown.
		case !in.ledger.IsWaiting(j.ID):
			overview.RunningJobs++
			if lag, target := in.streamLag(j); target > 0 && lag > target {
				behind = append(behind, j)
				overview.LongestLag = durationpb.New(max(lag, overview.LongestLag.AsDuration()))
			}
		default:
			overview.WaitingJobs++
			if !j.IsPaused && in.now.Sub(j.StartsAt()) >= waitingJobDisplayDelay {
				waiting = append(waiting, j)
			}
		}
	}
	overview.StreamsBehind = uint32(len(behind))

	// Put the newest failures first. For waiting jobs, the oldest matter most, so their order stays.
	slices.Reverse(failed)
	slices.Reverse(partial)
	items := slices.Concat(
		in.certificateAttentionItems(),
		in.jobAttentionItems(failed, in.formatFailure),
		in.jobAttentionItems(behind, in.formatStreamLag),
		in.workerAttentionItems(pb.WorkerState_WORKER_STATE_DISK_PRESSURE, pb.WorkerState_WORKER_STATE_SUSPECTED),
		in.workerAttentionItems(pb.WorkerState_WORKER_STATE_DEAD),
		in.jobAttentionItems(waiting, in.formatWaitReasons),
		in.jobAttentionItems(partial, in.formatFailedItems),
		in.workerAttentionItems(pb.WorkerState_WORKER_STATE_CORDONED),
	)
	overview.Attention = items[:min(len(items), maxAttentionItems)]
	return overview
}

// streamLag returns a stream's lag and its latency target. Both are 0 for other jobs.
func (in *inspectCall) streamLag(j *state.Job) (lag, target time.Duration) {
	if !j.Settings.IsStream {
		return 0, 0
	}
	view, _ := in.buildJobView(j.ID) // can't fail: the job exists
	stream := view.GetStats().GetStream()
	return stream.GetLag().AsDuration(), stream.GetTarget().AsDuration()
}

func (in *inspectCall) formatStreamLag(j *state.Job) string {
	lag, target := in.streamLag(j)
	return fmt.Sprintf("It is %v behind; its latency target is %v.", placement.RoundForDisplay(lag), target)
}

func (in *inspectCall) formatFailure(j *state.Job) string {
	return "It failed: " + in.buildJobListView(in.callCtx, j).GetFailure().GetMessage()
}

// hasUnresolvedFailedItems reports whether a job has finished with dead letters that nobody has retried or dropped.
func hasUnresolvedFailedItems(j *state.Job) bool {
	return j.ClientVisibleState() == pb.JobState_JOB_STATE_PARTIAL && j.HasBadRecords() && !j.WereDeadLettersDropped()
}

func (in *inspectCall) formatFailedItems(j *state.Job) string {
	text := "It finished, but " + english.Plural(int(j.BadRecordCount()), "item", "items") + " failed"
	if view := in.buildJobListView(in.callCtx, j); view.GetRetriable() && in.isCallerAllowed(in.callCtx, j, actionModify) {
		return text + "; " + strings.Join(note.Texts(advice.ForRetry(view, nil, "")), "; ")
	}
	return text + "."
}

func (in *inspectCall) formatWaitReasons(j *state.Job) string {
	awaitsUpstream := func(r placement.Reason) bool { return r.Kind == placement.AwaitsUpstreamStage }
	reasons := slices.DeleteFunc(in.ledger.WaitReasons(j.ID), awaitsUpstream)
	return "It waits: " + cmp.Or(placement.FormatReasons(reasons), "other jobs come first") + "."
}

// jobAttentionItems returns an attention item for each of the given jobs, up to maxAttentionItemsPerKind items. It
// skips jobs that the caller may not read.
func (in *inspectCall) jobAttentionItems(jobs []*state.Job, format func(*state.Job) string) (list []*pb.Attention) {
	for _, j := range jobs {
		if len(list) == maxAttentionItemsPerKind || !in.isCallerAllowed(in.callCtx, j, actionView) {
			continue
		}

		// The text may contain secrets. Finding them can require a read from the store, which the event loop must not
		// wait for, so the item has a fallback text until then.
		item := &pb.Attention{Job: in.idCodec.format(j.ID), Title: wire.JobTitle(j), Text: "Its definition can't be read from the store."}
		text := format(j)
		ref := newJobSpecRef(j)
		in.runAfterEventLoop(func() {
			if secrets, err := in.loadSecrets(in.callCtx, ref); err == nil {
				text, _ = secrets.RedactAndTruncate(text, maxAttentionTextBytes)
				item.Text, _, _ = strings.Cut(text, "\n")
			}
		})
		list = append(list, item)
	}
	return list
}

// workerAttentionItems returns an attention item for each worker in one of the states, up to maxAttentionItemsPerKind
// items.
func (in *inspectCall) workerAttentionItems(states ...pb.WorkerState) (list []*pb.Attention) {
	for _, w := range in.workers {
		if len(list) < maxAttentionItemsPerKind && slices.Contains(states, w.State) {
			text, _ := redact.Secrets(nil).RedactAndTruncate(describeWorkerState(w), maxAttentionTextBytes)
			list = append(list, &pb.Attention{Worker: w.Name, Text: text})
		}
	}
	return list
}

func describeWorkerState(w *pb.Worker) string {
	switch w.State {
	case pb.WorkerState_WORKER_STATE_DISK_PRESSURE:
		return "It is under disk pressure: " + w.Reason + "."
	case pb.WorkerState_WORKER_STATE_CORDONED:
		return "It is cordoned, so it gets no new batches."
	}
	return "It is " + formatEnum(w.State) + ": " + w.Reason + "."
}

// certificateAttentionItems warns if the coordinator's own certificate is about to expire. It ignores workers'
// certificates, which may have been renewed since the workers connected.
func (in *inspectCall) certificateAttentionItems() []*pb.Attention {
	if in.certificateExpiresAt.IsZero() || time.Until(in.certificateExpiresAt) > identity.ExpiryWarningPeriod {
		return nil
	}
	return []*pb.Attention{{Text: fmt.Sprintf("The coordinator's certificate is valid only until %s UTC: issue a new one (millrace admin certs).",
		in.certificateExpiresAt.UTC().Format(time.DateTime))}}
}
