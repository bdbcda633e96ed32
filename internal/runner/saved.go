package runner

import (
	"cmp"
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/view"
)

// DefaultSaveAfter is the default of Local.SaveAfter.
const DefaultSaveAfter = 10 * time.Second

// fingerprintAfter is when a run lists its code and input. A short run never does.
const fingerprintAfter = time.Second

// maxQueryResult is the largest result that a job of queries retains, in bytes. Such a job is cheap to
// repeat, and should not need temporary space for a large result.
const maxQueryResult = 128 << 20

// savingRun is a local run without --store. If its job ends unfinished, it saves the finished batches
// in the user's state folder.
type savingRun struct {
	*run
	local       Local
	manifest    manifest
	fingerprint func() fingerprint // of the first call
	earlier     *SavedRun          // the run that this one continues, or nil
}

// runSaving starts or continues a job on a new embedded cluster, and saves it if necessary.
func (r *run) runSaving(ctx context.Context, local Local, config embedded.Config) error {
	s := &savingRun{run: r, local: local, earlier: local.Continues}
	s.fingerprint = sync.OnceValue(func() fingerprint {
		limits := duckdb.DefaultLimits
		limits.Exceeded = nil // the job reports a query that can't be parsed, and ends in order
		return fingerprintOf(duckdb.WithLimits(context.WithoutCancel(ctx), limits), r.spec)
	})
	if err := s.prepare(ctx, &config); err != nil {
		return err
	}
	cluster, err := embedded.Start(config)
	if err != nil {
		return err
	}
	r.client = cluster.Client
	if s.earlier != nil {
		err = s.resume(ctx, cluster.Alive())
	} else {
		defer time.AfterFunc(fingerprintAfter, func() { s.fingerprint() }).Stop()
		err = r.runOnce(ctx, cluster.Alive())
	}
	return cmp.Or(err, s.close(cluster, ctx.Err() != nil))
}

// prepare configures the cluster to continue the earlier run, or else removes obsolete saved runs.
func (s *savingRun) prepare(ctx context.Context, config *embedded.Config) error {
	m := &s.manifest
	m.Args, m.Version = s.local.Args, s.local.Version
	m.WorkDir, _ = os.Getwd() // --continue reports a missing folder
	m.Output = tableURL(s.spec)
	if files := s.spec.GetSink().GetFiles(); files != nil {
		m.Output = location.Clean(absolute(m.WorkDir, files.GetFolder()))
	}
	switch {
	case len(s.copies) > 0:
	case slices.ContainsFunc(jobspec.Stages(s.spec), runsUsersCode):
		config.RetainBytes = maxSavedBytes
	default:
		config.RetainBytes = maxQueryResult
	}
	if s.earlier == nil {
		s.prune(func() bool { return sink.HasStaging(ctx, m.Output) }) // an earlier run's files would block the output folder
		return nil
	}
	switch restart, err := s.compare(); {
	case err != nil:
		return err
	case restart:
		s.earlier = nil
		return s.local.Continues.remove()
	}
	var saved embedded.Saved
	err := s.earlier.decode(stateEntry, &saved)
	if err != nil {
		return err
	}
	if config.Continues, err = saved.Continue(s.spec); err != nil && api.CodeOf(err) == api.Conflict {
		return err
	} else if err != nil {
		return s.earlier.damaged(err)
	}
	config.Objects, config.Modules, config.ReadsEdited = s.earlier.archive, modulesOf(s.spec), s.editedInput
	return nil
}

// prune removes the expired saved runs, and those that this run supersedes if needed says so. They have its output
// folder and, if that is shared, its definition.
func (s *savingRun) prune(needed func() bool) {
	var superseded func(*SavedRun) bool
	if s.manifest.Output != "" {
		superseded = func(old *SavedRun) bool {
			sameJob := !sharesOutput(s.spec) || old.Definition == s.definition()
			return old.Output == s.manifest.Output && sameJob && needed()
		}
	}
	if folder, err := savedFolder(); err == nil {
		pruneSaved(folder, maxSavedBytes, superseded)
	}
}

// compare checks the job against the earlier run, and reports whether it must start again.
func (s *savingRun) compare() (restart bool, err error) {
	switch {
	case s.earlier.Version == s.local.Version && s.earlier.Definition == s.definition():
		return s.checkChanges(s.earlier.Fingerprint, s.fingerprint(), s.local.IfChanged)
	case s.local.IfChanged == Restart:
		return true, nil
	case s.earlier.Version != s.local.Version:
		return false, invalid("millrace %s has saved this run: continue with that version, or add --if-changed restart", s.earlier.Version)
	}
	return false, invalid("the job differs from the saved one in its query, command, inputs or options: " +
		"only limits such as -j, --retries, --timeout and --max-bad may change; undo the change, or add --if-changed restart")
}

// definition returns a hash of the job's settings that its finished batches depend on.
func (s *savingRun) definition() string {
	if s.manifest.Definition == "" {
		spec := withoutCode(s.spec)
		spec.Limits, spec.Retries, spec.Speculate, spec.TimeZone = nil, nil, nil, ""
		if s.printsResult() { // the format depends on whether the output is a terminal
			spec.Sink = nil
		}
		encoded, _ := deterministic.Marshal(spec) // the spec is valid
		s.manifest.Definition = hashOf(encoded)
	}
	return s.manifest.Definition
}

// printsResult reports whether the result goes to standard output.
func (r *run) printsResult() bool { return r.readsResult() && !r.Output.CanReset() }

// resume follows the earlier run's job, which the cluster has already started.
func (s *savingRun) resume(ctx, calls context.Context) error {
	s.started = time.Now()
	job, err := s.client.Get(calls, s.earlier.Job)
	if err != nil {
		return err
	}
	s.latest.Store(job)
	note := "continuing an earlier run after " + s.earlier.Done
	if s.printsResult() {
		note += "; standard output is printed again from its start"
	}
	s.notef("%s", note)
	defer context.AfterFunc(ctx, func() { s.cancelAfter(ctx, calls, 0) })()
	return s.follow(ctx, calls)
}

// close stops the cluster. It saves the job if that is worthwhile, and removes a finished earlier run.
func (s *savingRun) close(cluster *embedded.Cluster, interrupted bool) error {
	job := s.latest.Load()
	if api.HasResult(job) && s.earlier == nil && s.manifest.Output != "" {
		s.prune(func() bool { return true })
	}
	worked := job.GetStats().GetBatchesDone() > 0 && time.Since(s.started) > cmp.Or(s.local.SaveAfter, DefaultSaveAfter)
	if s.mayHaveSent(job) { // a new job would send those records again
		if worked = true; interrupted {
			s.notef("%s may have a part of the result, and a new job sends all records again", jobspec.Destination(s.spec.GetSink()))
		}
	}
	switch finished := api.HasResult(job) && !s.undelivered && (!job.GetRetriable() || s.local.AllowBad); {
	case finished && s.earlier != nil:
		return cmp.Or(cluster.Close(), s.earlier.remove())
	case finished || !api.Ended(job.GetState()):
	case s.earlier == nil && (!worked || errors.Is(s.Output.Err(), syscall.EPIPE) && !interrupted): // Ctrl-C also ends a pipe's reader
	case len(s.copies) > 0:
		s.notef("this run can't be continued, because its input is a pipe or standard input: next time, save the input to a file, and name that file")
	default:
		return s.save(cluster, job)
	}
	return cluster.Close()
}

// mayHaveSent reports whether a job may have ended while it sent its result.
func (s *savingRun) mayHaveSent(job *pb.Job) bool {
	cancelled := job.GetState() == pb.JobState_JOB_STATE_CANCELLED && job.GetStats().GetBatchesDone() > 0
	return note.PartlySent.Caused(job.GetFailure()) || cancelled && jobspec.SendsMessages(s.spec.GetSink())
}

// save stops the cluster, and saves its job. A failure to save is only a note, beside the job's own error.
func (s *savingRun) save(cluster *embedded.Cluster, job *pb.Job) error {
	m := &s.manifest
	m.Job, m.Done, m.Definition, m.Fingerprint = job.GetId(), view.Items(job.GetStats()), s.definition(), s.fingerprint()
	if s.editedInput { // the plan still has the first run's files
		m.Fingerprint.Input = s.earlier.Fingerprint.Input
	}
	if s.readsResult() && s.summary.GetOutput() != nil { // the next run replaces this run's file
		m.Written = outputVersion(s.summary.GetOutput().GetPath())
	} else if s.local.Continues != nil {
		m.Written = s.local.Continues.Written
	}
	id, _, _ := strings.Cut(job.GetId(), "-")
	remains, err := cluster.Save(!api.HasResult(job))
	if err == nil {
		err = writeSaved(id, m, remains)
	}
	if err == nil {
		s.summary.Local.Record = id
		return nil
	}
	s.notef("the finished batches could not be saved: %v; --store FOLDER saves them while a job runs", err)
	if s.earlier != nil { // the earlier state still needs its files
		return nil
	}
	return discardOutput(m.Job, m.Output)
}
