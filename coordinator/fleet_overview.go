package coordinator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/mask"
)

// The usage history of a cluster covers 10 minutes.
const (
	usageMeasureInterval  = time.Second
	measurementsPerSample = 5
	maxUsageSamples       = 120
)

// Limits for the overview's list of items that need attention.
const (
	maxAttentionItems = 20
	// maxAttentionItemsPerKind limits how many attention items of one kind the overview lists. This keeps, for example, many
	// failed jobs from crowding out a worker under disk pressure.
	maxAttentionItemsPerKind = 5
	maxAttentionTextBytes    = 300
	// failedJobDisplayPeriod is how long the overview lists a failed job.
	failedJobDisplayPeriod = 24 * time.Hour
	// waitingJobDisplayDelay is the age at which the overview starts to list a job that has no running batch.
	waitingJobDisplayDelay = 5 * time.Second
)

// usageHistory records how busy the cluster has been recently.
type usageHistory struct {
	samples                       []*pb.ClusterSample
	measurementCount, busySlotSum int // sums for the next sample
}

// recordUsage adds the cluster's current load to the usage history. It passes no event to the ledger.
func (l *leader) recordUsage() {
	h, u := &l.usageHistory, l.ledger.SlotUsage()
	h.busySlotSum += u.BusySlots
	h.measurementCount++
	if h.measurementCount < measurementsPerSample {
		return
	}
	now := l.now.Add(awake.Since(l.clockAdvancedAt))
	_, wanted := l.ledger.WantedSlotsAndWorkers(nil, now)
	samples := append(h.samples, &pb.ClusterSample{
		Time: wire.TimeToProto(now.Add(l.ledger.State().ClockSkew)), Workers: uint32(u.Workers), WantedWorkers: uint32(wanted),
		Slots: uint32(u.Slots), BusySlots: float32(h.busySlotSum) / measurementsPerSample,
	})
	*h = usageHistory{samples: samples[max(len(samples)-maxUsageSamples, 0):]}
}

// buildOverview describes the cluster. The counts cover all jobs, but texts are included only for jobs that the caller
// may read.
func (in *inspectCall) buildOverview() *pb.Overview {
	u := in.ledger.SlotUsage()
	_, wanted := in.ledger.WantedSlotsAndWorkers(nil, in.now)
	caller, secured := identity.PeerFromContext(in.callCtx)
	o := &pb.Overview{
		Now: wire.TimeToProto(in.now.Add(in.ledger.State().ClockSkew)), Workers: uint32(u.Workers), WantedWorkers: uint32(wanted),
		Slots: uint32(u.Slots), BusySlots: uint32(u.BusySlots), History: slices.Clone(in.usageHistory.samples),
		MayOperate: !secured || caller.Has(identity.Operator),
	}
	for _, p := range in.ledger.Pools() {
		row, _ := mask.Excerpt(nil, p, maxInspectRowBytes)
		o.Pools = append(o.Pools, row)
	}
	var failed, waiting, behind []*state.Job
	for _, j := range in.ledger.State().Jobs {
		switch {
		case j.PublicState() == pb.JobState_JOB_STATE_FAILED && in.now.Sub(j.EndedAt) < failedJobDisplayPeriod:
			failed = append(failed, j)
		case j.Phase.HasEnded():
		case in.ledger.HasLeases(j.ID):
			o.RunningJobs++
			if lag, target := in.streamLag(j); target > 0 && lag > target {
				behind = append(behind, j)
				o.LongestLag = durationpb.New(max(lag, o.LongestLag.AsDuration()))
			}
		default:
			o.WaitingJobs++
			if !j.IsPaused && in.now.Sub(j.SubmittedAt) >= waitingJobDisplayDelay {
				waiting = append(waiting, j)
			}
		}
	}
	// Put the newest failures first. For waiting jobs, the oldest matter most, so their order stays.
	slices.Reverse(failed)
	all := slices.Concat(in.certificateAttentionItems(), in.jobAttentionItems(failed, in.formatFailure), in.jobAttentionItems(behind, in.formatLag),
		in.workerAttentionItems(), in.jobAttentionItems(waiting, in.formatWaitReasons))
	o.StreamsBehind = uint32(len(behind))
	o.Attention = all[:min(len(all), maxAttentionItems)]
	return o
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

func (in *inspectCall) formatLag(j *state.Job) string {
	lag, target := in.streamLag(j)
	return fmt.Sprintf("It is %v behind; its latency target is %v.", placement.RoundForDisplay(lag), target)
}

func (in *inspectCall) formatFailure(j *state.Job) string {
	return "It failed: " + in.buildJobListView(in.callCtx, j).GetFailure().GetMessage()
}

func (in *inspectCall) formatWaitReasons(j *state.Job) string {
	reasons := slices.DeleteFunc(in.ledger.WaitReasons(j.ID), func(r placement.Reason) bool { return r.Kind == placement.AwaitsUpstreamStage })
	return "It waits: " + cmp.Or(placement.FormatReasons(reasons), "other jobs come first") + "."
}

// jobAttentionItems returns an attention item for each of the given jobs, up to maxAttentionItemsPerKind items. It skips jobs that the
// caller may not read.
func (in *inspectCall) jobAttentionItems(jobs []*state.Job, format func(*state.Job) string) (list []*pb.Attention) {
	for _, j := range jobs {
		if len(list) == maxAttentionItemsPerKind || !in.isCallerAllowed(in.callCtx, j, actionView) {
			continue
		}
		a := &pb.Attention{Job: in.jobIDs.format(j.ID), Title: wire.JobTitle(j), Text: "Its definition can't be read from the store."}
		text := format(j)
		ref := newSpecRef(j)
		in.runAfterLoop(func() {
			if secrets, err := in.loadSecrets(in.callCtx, ref); err == nil {
				text, _ = secrets.Start(text, maxAttentionTextBytes)
				a.Text, _, _ = strings.Cut(text, "\n")
			}
		})
		list = append(list, a)
	}
	return list
}

func needsAttention(s pb.WorkerState) bool {
	return s == pb.WorkerState_WORKER_STATE_DISK_PRESSURE || s == pb.WorkerState_WORKER_STATE_SUSPECTED
}

func (in *inspectCall) workerAttentionItems() (list []*pb.Attention) {
	for _, w := range in.workers {
		if len(list) < maxAttentionItemsPerKind && needsAttention(w.State) {
			state := formatEnum(w.State)
			if w.State == pb.WorkerState_WORKER_STATE_DISK_PRESSURE {
				state = "under disk pressure"
			}
			text, _ := mask.Secrets(nil).Start(fmt.Sprintf("It is %s: %s.", state, w.Reason), maxAttentionTextBytes)
			list = append(list, &pb.Attention{Worker: w.Name, Text: text})
		}
	}
	return list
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
