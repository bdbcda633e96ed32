package coordinator

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// job is the state that the leader keeps for a job outside the ledger: the job's gRPC streams, and a cache of
// decoded messages.
type job struct {
	id    model.JobID
	name  string
	names jobNames
	phase state.Phase // the job's phase in the last log line about it
	// skew is how far the wall clock was ahead of the ledger's time when this leader first saw the job.
	skew        model.Duration
	trace       jobTrace
	watchers    watchers
	subscribers map[*subscriber]struct{}
	// sessions are the sessions of the workers that may hold data for this job (see session.known).
	sessions []*session
	logFlush *logFlush // nil unless the job has ended and a worker has yet to flush its log
	decoded
}

// decoded caches the messages that a job's leases need. It can be dropped at any time.
type decoded struct {
	requiredFacts uint64 // the job's RequiredFacts when the other fields were decoded
	spec          *pb.JobSpec
	uploads       []*pb.Upload
	plan          *workpb.Plan
	// shared caches the result of sharedContext for each stage of the plan in the field above.
	shared map[int]*workpb.JobContext
	warned map[warning]bool // the warnings that were logged
}

// find returns the leader's entry for a job, or an error if the ledger doesn't know the job. Looking in l.jobs is
// not enough: a forgotten job stays in that map until its removal is durable.
func (l *leader) find(id model.JobID) (*job, error) {
	if l.ledger.State().Job(id) == nil {
		return nil, l.unknown(id)
	}
	return l.job(id), nil
}

func (l *leader) unknown(id model.JobID) error {
	if id > l.ledger.State().LastJobID {
		return rpc.Errorf(api.NotFound, "there is no job %s: it was never submitted here", l.names.name(id))
	}
	return rpc.Errorf(api.NotFound, "job %s and its result are not kept any more: it expired (--keep-for), it was removed, it has made room for other jobs, or %d newer jobs have ended (--keep-jobs)",
		l.names.name(id), l.c.config.KeepJobs)
}

// job returns the entry of a job, and creates it if necessary.
func (l *leader) job(id model.JobID) *job {
	j := l.jobs[id]
	if j == nil {
		j = &job{id: id, name: l.names.name(id), names: l.names, skew: l.ledger.State().ClockSkew, subscribers: make(map[*subscriber]struct{})}
		l.jobs[id] = j
	}
	return j
}

// view returns the state of a job for clients.
func (l *leader) view(id model.JobID) (*pb.Job, error) {
	v, ok := l.ledger.JobView(id, l.now)
	if !ok {
		return nil, l.unknown(id)
	}
	view := wire.JobToProto(v, l.names.name(id))
	l.describeEarlier(view, v.Job)
	if reasons := l.ledger.UnschedulableReasons(id); reasons != nil {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", "No attached worker can run it: "+placement.FormatReasons(reasons)+"."))
	}
	worksToDeadline := v.Settings.FinishBy > 0 && !v.Phase.HasEnded() && v.Stats.TimeLeft > 0
	if late := l.now.Add(v.ClockSkew + v.Stats.TimeLeft).Sub(model.Time(v.Settings.FinishBy)); worksToDeadline && late > 0 {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", fmt.Sprintf("At this speed it will finish %v late (--finish-by).", placement.RoundForDisplay(late))))
	}
	return view, nil
}

// maxEncodedContext is a size limit in bytes. A job context up to this size is encoded once, and all workers get
// the same bytes. The limit must stay below overflow.InlineBytes, because shorten needs to read the fields of
// larger contexts.
const maxEncodedContext = 4 << 10

// sharedContext returns a stage's context for sending to workers, and caches it. A small context is returned
// pre-encoded, so only its fields Job, Digest and Trace can be read.
func (j *job) sharedContext(stage int, sj, old *state.Job) *workpb.JobContext {
	// Drop the cache if the job was retried or restarted, or has begun a new round.
	if j.requiredFacts != sj.RequiredFacts {
		j.decoded = decoded{requiredFacts: sj.RequiredFacts}
	}
	// Drop the contexts if the job was planned or replanned.
	if j.shared == nil || j.plan != sj.Plan {
		j.plan = sj.Plan
		j.shared = map[int]*workpb.JobContext{}
	}
	if c := j.shared[stage]; c != nil {
		return c
	}
	c, body := j.context(stage, sj, old)
	// Store the encoded body as unknown fields, which protobuf sends without encoding them again.
	if len(body) <= maxEncodedContext {
		c = &workpb.JobContext{Job: c.Job, Digest: c.Digest, Trace: c.Trace}
		c.ProtoReflect().SetUnknown(body)
	}
	j.shared[stage] = c
	return c
}

// context builds the message that all leases of a stage share. Stage 0 is planning. If this job replaces another
// job, the argument old is that job; otherwise it is nil. The result body is the message's encoding without the
// fields Digest and Trace.
func (j *job) context(stage int, sj, old *state.Job) (c *workpb.JobContext, body []byte) {
	if j.spec == nil {
		j.spec = wire.DecodeSpec(sj.EncodedSpec)
	}
	j.learnUploads(sj)
	c = &workpb.JobContext{
		Job:      uint64(j.id),
		JobId:    j.name,
		Spec:     j.spec,
		PlanOnly: sj.PlanOnly,
		Uploads:  j.uploads,
		Retry:    sj.RetryNumber(),
	}
	c.Repair = sj.OutputRepairMode()
	c.Commits = sj.OutputCommits
	if keepsNamedFiles(sj, j.spec) {
		c.Spec = skippingExisting(j.spec)
	}
	c.Overflow = sj.SpecOverflow()
	c.User = sj.Settings.User
	if first := sj.Settings.Writer; first != 0 {
		c.Writer = j.names.name(model.JobID(first))
	}
	if limits := sj.Settings.PlannedLimits; limits != nil && (stage == 0 || sj.StagePlan(stage).Replans) {
		c.Spec = model.ShallowCopy(c.Spec)
		c.Spec.Limits = limits
		c.PlannedStepLimits = sj.Settings.PlannedStepLimits
	}
	if stage == 0 || model.IsScanStage(sj.StagePlan(stage)) {
		c.FileList = wire.FileListWithoutLayout(sj.Plan)
	}
	if stage == 0 {
		c.Plan = earlierPlan(sj, old)
		c.PlainFunctions = sj.Settings.PlainFunctions
		c.Widenings = sj.TypeWideningFailure.GetWidenings()
		c.Groups = slices.DeleteFunc(slices.Clone(sj.Settings.Groups), func(name string) bool { return !utf8.ValidString(name) })
		// A retry uses a file list only if the first plan did, so that the two plans can be compared.
		c.MayListFiles = sj.Plan == nil || sj.Plan.FileList != nil
	} else {
		c.Plan = wire.CopyPlanWithoutInputs(sj.Plan, nil)
		c.Stage = sj.StagePlan(stage)
		c.Retriable = c.Stage.GetCommits() && sj.CanRetryDeadLetters()
	}
	if c.Stage.GetCommits() {
		c.Incomplete = sj.IsResultIncomplete()
		c.LeftOut = sj.BookmarkOmissions()
	}
	// If the bookmark records the values of earlier runs, stage 1 of a retried job checks the files that hold
	// these values.
	readsValues := stage == 1 && protocol.HasValues(sj.Plan.GetBookmark())
	if (c.Stage.GetCommits() || readsValues) && sj.ReopenedAt != 0 {
		c.SubmittedUnixNanos = int64(sj.SubmittedAt.Add(j.skew))
	}
	if step := model.RepeatStep(c.Stage); step != nil {
		c.Stage = proto.CloneOf(c.Stage)
		model.RepeatStep(c.Stage).Round = sj.CurrentRound(step)
	} else if c.GetStage().GetReplans() {
		c.Plan.Stages = sj.Plan.Stages
	}
	body = model.MustMarshal(c)
	sum := sha256.Sum256(body)
	c.Digest = hex.EncodeToString(sum[:])
	c.Trace = j.trace.name
	return c, body
}

// earlierPlan returns the parts of earlier plans that a job's planner must keep, or nil. The argument old is the job
// that this job replaces, or nil.
func earlierPlan(sj, old *state.Job) (kept *workpb.Plan) {
	// Send the plan of the replaced job, so that the new job keeps its column types.
	if old != nil && old.Plan != nil {
		kept = wire.CopyPlanWithoutInputs(old.Plan, nil)
	}
	// An earlier commit has changed the output folder. Send parts of the first plan, so that the retry still gets
	// the same stages.
	if len(sj.OutputCommits) > 0 {
		kept = &workpb.Plan{FileEncoding: sj.Plan.GetFileEncoding(), Bookmark: sj.Plan.GetBookmark()}
		// Keep the first plan's partitions too, because the topics may have changed since then.
		if p := sj.Plan; len(p.GetPartitions()) > 0 {
			kept.Partitions = p.Partitions
			kept.Format = p.Format
			kept.Columns = p.Columns
		}
	}
	// Pin the snapshots of the tables, which may have changed since the first plan.
	if pinned := slices.Concat(sj.Plan.GetSnapshots(), sj.PinnedTableSnapshots); len(pinned) > 0 {
		kept = cmp.Or(kept, &workpb.Plan{})
		kept.Snapshots = pinned
		kept.LakeSchema = sj.Plan.GetLakeSchema()
	}
	return kept
}

// learnUploads decodes and caches the list of files that the job's client uploads.
func (j *job) learnUploads(sj *state.Job) {
	if j.uploads == nil && len(sj.EncodedUploads) > 0 {
		j.uploads = wire.DecodeUploads(sj.EncodedUploads)
	}
}

// changed logs a job's new phase, and wakes its watchers and subscribers.
func (l *leader) changed(id model.JobID) {
	sj := l.ledger.State().Job(id)
	if sj == nil {
		return
	}
	j := l.job(id)
	if sj.Phase != j.phase && !sj.Phase.HasEnded() {
		l.logger.Info("job "+shown(pb.JobState(sj.Phase)), "job", j.name, "fragments", sj.FragmentCount)
	}
	j.phase = sj.Phase
	for s := range j.subscribers {
		token(s.changed)
	}
	l.publishSoon(j)
}

// stageEnded announces the end of a stage to the workers that have had a lease of the job.
func (l *leader) stageEnded(e ledger.AnnounceStageEnded) {
	j := l.jobs[e.Job]
	if j == nil {
		return
	}
	for _, s := range j.sessions {
		if out := l.to(s.worker, s.number); out != nil {
			out.EndedStages = append(out.EndedStages, &pb.Range{Job: uint64(e.Job), Stage: uint32(e.Stage)})
		}
	}
}

// jobEnded starts the cleanup of a job, and informs its workers and clients.
func (l *leader) jobEnded(e ledger.AnnounceJobEnded) {
	l.housekeeping.cleanUp(e)
	l.c.overflows.Forget(uint64(e.Job))
	l.expectLogFlush(e.Job)
	l.tellAllJobEnded(e.Job)
	view, err := l.view(e.Job)
	if err != nil {
		return // the job was forgotten as soon as it ended
	}
	l.logger.Info("job ended", "job", view.GetId(), "user", view.GetUser(), "state", shown(view.GetState()),
		"slot_time", view.GetStats().GetSlotTime().GetUseful().AsDuration().Round(time.Millisecond),
		"batches", view.GetStats().GetBatchesDone(), "retries", view.GetStats().GetRetries(),
		"elapsed", view.GetStats().GetElapsed().AsDuration().Round(time.Millisecond), "failure", view.GetFailure().GetMessage())
	if j := l.jobs[e.Job]; j != nil {
		j.trace.end(view)
		j.decoded = decoded{}
		l.announceEnd(j)
	}
}

func (l *leader) jobForgotten(e ledger.AnnounceJobForgotten) {
	l.housekeeping.cleanUp(e)
	l.logger.Info("job forgotten", "job", l.names.name(e.Job))
	l.jobOwners.Delete(e.Job)
	l.jobSecrets.Delete(e.Job)
	l.tellAllJobEnded(e.Job)
	if j := l.jobs[e.Job]; j != nil {
		l.announceEnd(j)
		delete(l.jobs, e.Job)
	}
}

// hold records that a session's worker holds data for a job. It returns the job's entry in the session.
func (l *leader) hold(s *session, id model.JobID) *sentData {
	if sent := s.known[id]; sent != nil {
		return sent
	}
	s.known[id] = &sentData{contexts: map[uint32]string{}}
	j := l.job(id)
	// Remove ended sessions before the slice grows, because a long job can outlive many sessions.
	if len(j.sessions) == cap(j.sessions) {
		j.sessions = slices.DeleteFunc(j.sessions, func(s *session) bool { return l.sessions[s.worker] != s })
	}
	j.sessions = append(j.sessions, s)
	return s.known[id]
}

// tellAllJobEnded announces the end of a job to every worker that holds data for the job.
func (l *leader) tellAllJobEnded(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	for _, s := range j.sessions {
		l.tellJobEnded(s, id)
	}
	if !keepsFiles(l.ledger.State().Job(id)) {
		j.sessions = nil
	}
}

// announceEnd wakes the watchers and subscribers of a job that has ended or is forgotten.
func (l *leader) announceEnd(j *job) {
	l.publish(j)
	for s := range j.subscribers {
		token(s.ended)
		token(s.changed)
	}
}

// endError returns the error that a client gets when it reads the result of a failed or cancelled job. It returns
// nil for other jobs.
func endError(view *pb.Job) error {
	switch view.GetState() {
	case pb.JobState_JOB_STATE_FAILED:
		return &api.Error{Code: api.Failed, Message: view.GetFailure().GetMessage(), Failure: view.GetFailure()}
	case pb.JobState_JOB_STATE_CANCELLED:
		return rpc.Errorf(api.Cancelled, "job %s was cancelled", view.GetId())
	}
	return nil
}

// warning identifies a logged warning about a worker that can't run a job or can't see the job's input. It is used
// to log each warning only once.
type warning struct {
	worker model.WorkerID
	class  model.OutcomeClass
}

// warnings has the log message for each failure class that deserves a warning.
var warnings = map[model.OutcomeClass]string{model.ClassIneligible: "worker can't run the job", model.ClassInputMissing: "input not seen"}

// warn logs a warning if a worker can't run a job or can't see the job's input. Each warning is logged once.
// Without it the problem would go unnoticed, because the batch simply runs on another worker.
func (l *leader) warn(worker model.WorkerID, o *workpb.Outcome) {
	what := warnings[o.Class]
	// With an in-process worker, no warning is needed: the job fails and reports the same reason.
	if what == "" || l.c.config.InProcessWorker {
		return
	}
	j := l.jobs[model.JobID(o.Range.GetJob())]
	w := warning{worker, o.Class}
	if j == nil || j.warned[w] {
		return
	}
	if j.warned == nil {
		j.warned = make(map[warning]bool)
	}
	j.warned[w] = true
	l.logger.Warn(what, "job", j.name, "worker", string(worker), "reason", protocol.Clip(o.Failure.GetMessage(), protocol.MaxReasonBytes))
}
