package state

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a scan has more than smallSource bytes, the leader makes its positions available for leases in several steps,
// and logs a HandedOut fact for each step. A new leader then knows that no lease exists beyond the last logged
// step. It can lease these positions at once, without waiting for the previous leader's workers to reconnect.
const (
	smallSource = 1 << 30
	steps       = 16
)

// maxWeight keeps the sum of all weights from overflowing.
const maxWeight = 1 << 52

// addStages creates the stages of the plan that the job doesn't have yet.
func (job *Job) addStages() {
	var sums []fragmentSum
	for n := len(job.Stages); n <= len(job.Plan.Stages); n++ {
		s := job.StagePlan(n)
		stage := &Stage{Width: 1, HandedOut: 1}
		switch {
		case model.Scans(s):
			if sums == nil {
				sums = fragmentSums(job.Plan)
			}
			first, end := model.ScanOf(s, len(sums)-1)
			stage = newScan(sums[first], sums[end])
		case job.IsFed(n):
			stage = &Stage{Weight: job.Stages[n-1].Weight}
		case model.OverRecords(s): // the width is not known yet; countRecords sets it later
			stage.Weight = min(callsWeight*job.exchangeWeight(n), maxWeight)
		case model.Partitioned(s):
			width := model.Position(s.Partitions)
			stage = &Stage{Width: width, HandedOut: width, Weight: job.exchangeWeight(n)}
		}
		job.Stages = append(job.Stages, stage)
		stage.Apart = s.Feeds
		if limit := s.PrefixLimit; limit != nil && *limit == 0 {
			stage.Weight = 0
			job.cutOff(n)
		}
	}
	job.markGrowing()
	if stage := job.Result(); stage != nil {
		stage.Apart = job.Settings.Once
	}
}

// callsWeight is a guess at the cost of calling the user's code. A stage that does so is assumed to take this many
// times as much work as an exchange of the same records.
const callsWeight = 40

// countRecords sets the width of the current stage to the number of its input records. It does so only if the
// stage's positions are the records of earlier stages, and no batch of the stage is done yet.
func (job *Job) countRecords() {
	n, stage := job.Current()
	if stage == nil || stage.Batches > 0 || !job.numbersStored(n) {
		return
	}
	var records model.Position
	for _, from := range job.StagePlan(n).Reads[0].Stages {
		for _, x := range job.Stages[from].Done.List {
			records += RecordsOf(x.Value)
		}
	}
	stage.Width = max(records, 1)
	stage.HandedOut = max(records, 1)
}

// numbersStored reports whether a stage's positions are the records that earlier, complete stages have stored. It
// is false for a consumer in a pipeline, whose input is still being produced.
func (job *Job) numbersStored(index int) bool {
	return model.OverRecords(job.StagePlan(index)) && !job.IsFed(index)
}

// RecordsOf returns the number of records in an output. It caps the count that the worker has reported, so that
// sums can't overflow.
func RecordsOf(o *workpb.Output) model.Position {
	return model.Position(min(max(o.GetRecords(), 0), 1<<38))
}

// fragmentSum is the total size of all fragments before a given fragment.
type fragmentSum struct{ positions, bytes int64 }

func fragmentSums(p *workpb.Plan) []fragmentSum {
	sums := make([]fragmentSum, model.Count(p)+1)
	for i, f := range model.Fragments(p) {
		bytes := min(f.SizeBytes, maxWeight)
		if f.Unit.IsBytes() {
			bytes = max(bytes, f.Extent)
		}
		sums[i+1] = fragmentSum{sums[i].positions + f.Extent, min(sums[i].bytes+bytes, 1<<62)}
	}
	return sums
}

func newScan(from, to fragmentSum) *Stage {
	width := to.positions - from.positions
	bytes := to.bytes - from.bytes
	stage := &Stage{Width: model.Position(width), HandedOut: model.Position(width), Weight: min(cmp.Or(bytes, width), maxWeight)}
	if bytes > smallSource {
		stage.HandedOut = stage.Step()
	}
	return stage
}

// exchangeWeight estimates the weight of a partitioned stage, which is its share of the job's work. The estimate
// is half the total weight of the stages that produce its partitioned input. The real size of that input is
// unknown until these stages are done.
func (job *Job) exchangeWeight(index int) int64 {
	sum := int64(0)
	for _, r := range model.Reads(job.Plan, index) {
		for _, n := range r.Stages {
			if model.Divided(r) {
				sum += job.Stages[n].Weight
			}
		}
	}
	return min(sum/2+1, maxWeight)
}

// Scans yields the stages that read fragments, with their numbers.
func (job *Job) Scans() iter.Seq2[int, *Stage] {
	return func(yield func(int, *Stage) bool) {
		for n, stage := range job.Stages {
			if model.Scans(job.StagePlan(n)) && !yield(n, stage) {
				return
			}
		}
	}
}

// Combines reports whether a row of the job's result can depend on several batches in a retry of dead letters.
// This is the case if the retry runs more than one stage before its commit. A pipeline counts as one stage.
func (job *Job) Combines() bool {
	stages := job.Stages
	if job.Before != nil {
		stages = job.Before.Stages
	}
	for n := job.retryFrom(stages) + 1; n <= len(job.Plan.Stages); n++ {
		if !job.StagePlan(n).Commits && !job.IsFed(n) {
			return true
		}
	}
	return false
}

// Progress returns how much of a planned job is done. It counts positions of the first stage. If later stages have
// a Weight too, it counts units of Weight instead.
func (job *Job) Progress() (done, total model.Position) {
	for i, stage := range job.Stages[1:] {
		total += model.Position(stage.Weight)
		if stage.Complete() {
			done += model.Position(stage.Weight)
		} else {
			done += model.Position(float64(stage.Weight) * float64(stage.Done.Size) / max(job.ExpectedWidth(i+1), 1))
		}
	}
	if first := job.Stages[1]; total == model.Position(first.Weight) {
		return first.Done.Size, first.Width
	}
	return done, total
}

// MayReplan reports whether the job has an unfinished stage that may replace the stages after it.
func (job *Job) MayReplan() bool {
	return job.anyUnfinished(func(_ int, s *workpb.StagePlan) bool { return s.Replans })
}

// anyUnfinished reports whether match returns true for any incomplete stage.
func (job *Job) anyUnfinished(match func(index int, s *workpb.StagePlan) bool) bool {
	for n := len(job.Stages) - 1; n > 0; n-- {
		if !job.Stages[n].Complete() && match(n, job.StagePlan(n)) {
			return true
		}
	}
	return false
}

// CheckTail validates the new stages that a replanning stage has returned. It returns an error if the stages in
// tail can't follow the given stage.
func (job *Job) CheckTail(index int, tail *workpb.Plan) error {
	if model.Count(tail) > 0 || len(tail.Stages) == 0 {
		return fmt.Errorf("it has %d fragments and %d stages: it needs stages, and can't add fragments", model.Count(tail), len(tail.Stages))
	}
	p := model.WithTail(job.Plan, index, tail.Stages)
	if err := model.CheckStages(p); err != nil {
		return err
	}
	for n := index + 1; n <= len(p.Stages); n++ {
		for _, r := range model.Reads(p, n) {
			for _, from := range r.Stages {
				if int(from) < index && job.Stages[from].Dropped {
					return fmt.Errorf("stage %d (%s) reads stage %d, whose outputs were deleted after their last reader", n, p.Stages[n-1].Name, from)
				}
			}
		}
	}
	return nil
}

// replan replaces the stages after the given stage with the stages of tail.
func (job *Job) replan(index int, tail *workpb.Plan) {
	job.setPlan(model.WithTail(job.Plan, index, tail.Stages))
	job.Stages = slices.Clone(job.Stages[:index+1])
	job.addStages()
}

// DroppedOutputs holds the outputs of one stage that the job no longer needs.
type DroppedOutputs struct {
	Stage   int
	Outputs []Span
}

// Dropped returns the outputs that were dropped by the job's latest RangeDone fact, grouped by stage.
func (job *Job) Dropped() []DroppedOutputs { return job.dropped }

// dropOutputs drops the outputs that no remaining stage will read. It looks only at the stages before the index
// current. It keeps the outputs of the last stage, and the outputs that a retry of dead letters may reuse.
func (job *Job) dropOutputs(current int) {
	read := make([]bool, len(job.Stages))
	again := current
	if from := job.retryFrom(job.Stages); from > 1 && job.Retriable() {
		again = min(from, current)
		read[from] = true
	}
	for n := again; n < len(job.Stages); n++ {
		for _, r := range model.Reads(job.Plan, n) {
			for _, from := range r.Stages {
				// A retry of dead letters recomputes all stages starting at the index `again`. So it needs only
				// the outputs of the stages before that index.
				read[from] = read[from] || n >= current || int(from) < again
			}
		}
	}
	job.markNextRounds(read)
	retry := job.Retriable() || job.mayDeadLetter()
	for n := 1; n < min(current, len(job.Stages)-1); n++ {
		stage := job.Stages[n]
		keptForRetry := retry && job.continues(n) && !stage.Held
		needed := read[n] || keptForRetry
		if !stage.Dropped && !needed && !job.AwaitsClient(n) {
			job.dropped = append(job.dropped, DroppedOutputs{n, stage.Done.List})
			stage.dropOutputs()
			stage.Dropped = true
		}
	}
}

// mayDeadLetter reports whether an unfinished stage may still dead-letter records, which would make the job Retriable.
func (job *Job) mayDeadLetter() bool {
	scansLater := func(_ int, s *workpb.StagePlan) bool { return model.HasRecords(s) || s.Replans }
	allowsBad := !job.MaxBad().None() || job.ExcusesInvocations() || job.Plan.GetBookmark().GetFailedBefore() > 0
	return allowsBad && !job.Consumed() && job.anyUnfinished(scansLater)
}

// ExcusesInvocations reports whether the job may dead-letter any number of failed program invocations, although it allows no other
// bad records. This is the case if a stage runs a program (see workpb.Invocations), and the user has set no limit on bad
// records.
func (job *Job) ExcusesInvocations() bool {
	hasInvocations := func(s *workpb.StagePlan) bool { return s.Invocations != nil }
	return job.MaxBad().None() && job.Settings.Limits.GetMaxBad() == nil && slices.ContainsFunc(job.Plan.GetStages(), hasInvocations)
}

// continues reports whether a retry of dead letters may keep a stage's finished batches.
func (job *Job) continues(index int) bool {
	return reusable(job.StagePlan(index)) || job.InPipeline(index)
}

// reusable reports whether a stage's outputs depend only on its fragments.
func reusable(s *workpb.StagePlan) bool { return model.Scans(s) && len(s.Reads) == 0 }
