package runner

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file emits the events of a running job. Up to three goroutines do so: watchProgress emits each status,
// pollWaitReasons explains why an idle job waits, and tailProgramOutput emits what programs log on a cluster.

// watchProgress emits a job's progress until the job ends.
func (r *jobRun) watchProgress(rpcCtx context.Context, id string) error {
	var idleSince atomic.Pointer[time.Time]    // when the job became idle; nil while it works
	var lastStatusAt atomic.Pointer[time.Time] // when the last status arrived
	idleSince.Store(new(time.Now()))
	lastStatusAt.Store(new(time.Now()))
	if r.WantWaiting {
		defer runInBackground(rpcCtx, func(ctx context.Context) { r.pollWaitReasons(ctx, id, &idleSince, &lastStatusAt) })()
	}

	for job, err := range r.client.Watch(rpcCtx, id) {
		if err != nil {
			return cmp.Or(context.Cause(rpcCtx), err)
		}

		lastStatusAt.Store(new(time.Now()))
		if !job.GetStats().GetWaiting() {
			idleSince.Store(nil)
		} else {
			idleSince.CompareAndSwap(nil, new(time.Now()))
		}

		r.restoreInputNames(job)
		r.latestJobStatus.Store(job)
		r.emit(&pb.Event{Kind: &pb.Event_Progress{Progress: job}})
		// Emit this notice at once, because it matters most if the job hangs, and an ended job no longer has it.
		if n := note.SpeculationNeedsWorker.FindIn(job.GetNotes()); n != nil && !note.Contains(r.emittedJobNotices, n) {
			r.emittedJobNotices = append(r.emittedJobNotices, n)
			r.emitNote(n)
		}
		// A stream may never end, so emit its notices and dead letters while it runs.
		if job.GetFollows() && !r.PlanOnly && !api.Ended(job.GetState()) {
			r.emitNewJobNotices(job)
			r.emitDeadLetters(rpcCtx, job) //nolint:errcheck // the next status tries again, and so does reportEndedJob
		}
	}
	return nil
}

// waitReasonPollInterval is how long a job must be idle before the runner asks the coordinator why the job
// waits. It is also the time between two such requests.
const waitReasonPollInterval = time.Second

// statusSilenceThreshold is how long the runner waits for the next status of a running job. After that, it asks the
// coordinator why the job waits, even if the job didn't look idle.
const statusSilenceThreshold = 5 * time.Second

// pollWaitReasons asks the coordinator periodically why an idle job waits. It emits an event whenever the reasons
// change. It also asks when no status arrives. That happens if the coordinator's store fails, for example on a
// full disk, and the coordinator then responds with the store's error.
func (r *jobRun) pollWaitReasons(ctx context.Context, id string, idleSince, lastStatusAt *atomic.Pointer[time.Time]) {
	var emitted []string
	for ticks := time.Tick(waitReasonPollInterval); ; {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}

		since := idleSince.Load()
		isIdle := since != nil && time.Since(*since) >= waitReasonPollInterval
		isSilent := time.Since(*lastStatusAt.Load()) >= statusSilenceThreshold

		var reasons []string
		if isIdle || isSilent {
			// Only an error from the coordinator's store is shown here. watchProgress reports all other errors.
			switch waiting, err := rpc.GetWaitReasons(api.WithRetryTimeout(ctx, 0), r.client, id); {
			case err != nil && api.CodeOf(err) == api.Unavailable && api.AsError(err).Answered:
				reasons = []string{api.AsError(err).Message}
			case isIdle:
				reasons = waiting
			}
		}

		if !slices.Equal(reasons, emitted) {
			emitted = reasons
			r.emit(&pb.Event{Kind: &pb.Event_Waiting{Waiting: &pb.Waiting{Reasons: reasons}}})
		}
	}
}

// mayHaveProgramOutput reports whether the job may run a program that writes log lines. For other jobs, such as
// SQL queries, the runner doesn't fetch logs, which saves listing the store and waiting for the workers.
func (r *jobRun) mayHaveProgramOutput() bool {
	if r.spec == nil || r.spec.GetFollow() != nil {
		return true
	}
	isProgram := func(s *pb.Stage) bool { return s.GetCommand() != "" || s.GetPython() != "" }
	return !r.PlanOnly && slices.ContainsFunc(jobspec.FlattenedStages(r.spec), isProgram)
}

// tailProgramOutput emits the output of a job's programs until the job ends.
func (r *jobRun) tailProgramOutput(rpcCtx context.Context, id string) {
	for page, err := range r.client.Logs(rpcCtx, id, true) {
		if err != nil && rpcCtx.Err() == nil {
			r.emitNoticef("the programs' output is incomplete: %v", err)
		}
		for _, entry := range page.GetEntries() {
			if !r.preRetryLogEntries[newLogEntryKey(entry)] {
				r.emitProgramOutput(entry)
			}
		}
	}
}

// logEntryKey identifies an entry of a job's log.
type logEntryKey struct {
	worker    string
	batch     uint64
	unixNanos int64
}

func newLogEntryKey(entry *pb.LogEntry) logEntryKey {
	return logEntryKey{entry.GetWorker(), entry.GetBatch(), entry.GetTime().AsTime().UnixNano()}
}

// fetchLogEntryKeys returns the current entries of a job's log, so that a retry doesn't emit them again. It ignores
// errors, because the only harm is that an entry is emitted twice.
func fetchLogEntryKeys(ctx context.Context, client *api.Client, id string) map[logEntryKey]bool {
	entries := map[logEntryKey]bool{}
	for page := range client.Logs(ctx, id, false) {
		for _, entry := range page.GetEntries() {
			entries[newLogEntryKey(entry)] = true
		}
	}
	return entries
}
