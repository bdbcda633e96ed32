package state

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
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
func (j *Job) addStages() {
	var sums []fragmentSum
	for n := len(j.Stages); n <= len(j.Plan.Stages); n++ {
		s, g := j.StagePlan(n), &Stage{Width: 1, HandedOut: 1}
		switch {
		case plan.Scans(s):
			if sums == nil {
				sums = fragmentSums(j.Plan)
			}
			first, end := plan.ScanOf(s, len(sums)-1)
			g = newScan(sums[first], sums[end])
		case j.IsFed(n):
			g = &Stage{Weight: j.Stages[n-1].Weight}
		case plan.OverRecords(s): // the width is not known yet; countRecords sets it later
			g.Weight = min(callsWeight*j.exchangeWeight(n), maxWeight)
		case plan.Partitioned(s):
			width := plan.Position(s.Partitions)
			g = &Stage{Width: width, HandedOut: width, Weight: j.exchangeWeight(n)}
		}
		j.Stages, g.Apart = append(j.Stages, g), s.Feeds
		if limit := s.PrefixLimit; limit != nil && *limit == 0 {
			g.Weight = 0
			j.cutOff(n)
		}
	}
	j.markGrowing()
	if g := j.Result(); g != nil {
		g.Apart = j.Settings.Once
	}
}

// callsWeight is a guess at the cost of calling the user's code. A stage that does so is assumed to take this many
// times as much work as an exchange of the same records.
const callsWeight = 40

// countRecords sets the width of the current stage to the number of its input records. It does so only if the
// stage's positions are the records of earlier stages, and no batch of the stage is done yet.
func (j *Job) countRecords() {
	n, g := j.Current()
	if g == nil || g.Batches > 0 || !j.numbersStored(n) {
		return
	}
	var records plan.Position
	for _, from := range j.StagePlan(n).Reads[0].Stages {
		for _, x := range j.Stages[from].Done.List {
			records += RecordsOf(x.Value)
		}
	}
	g.Width, g.HandedOut = max(records, 1), max(records, 1)
}

// numbersStored reports whether a stage's positions are the records that earlier, complete stages have stored. It
// is false for a consumer in a pipeline, whose input is still being produced.
func (j *Job) numbersStored(stage int) bool {
	return plan.OverRecords(j.StagePlan(stage)) && !j.IsFed(stage)
}

// RecordsOf returns the number of records in an output. It caps the count that the worker has reported, so that
// sums can't overflow.
func RecordsOf(o *workpb.Output) plan.Position {
	return plan.Position(min(max(o.GetRecords(), 0), 1<<38))
}

// fragmentSum is the total size of all fragments before a given fragment.
type fragmentSum struct{ positions, bytes int64 }

func fragmentSums(p *workpb.Plan) []fragmentSum {
	sums := make([]fragmentSum, plan.Count(p)+1)
	for i, f := range plan.Fragments(p) {
		bytes := min(f.SizeBytes, maxWeight)
		if f.Unit.IsBytes() {
			bytes = max(bytes, f.Extent)
		}
		sums[i+1] = fragmentSum{sums[i].positions + f.Extent, min(sums[i].bytes+bytes, 1<<62)}
	}
	return sums
}

func newScan(from, to fragmentSum) *Stage {
	width, bytes := to.positions-from.positions, to.bytes-from.bytes
	g := &Stage{Width: plan.Position(width), HandedOut: plan.Position(width), Weight: min(cmp.Or(bytes, width), maxWeight)}
	if bytes > smallSource {
		g.HandedOut = g.Step()
	}
	return g
}

// exchangeWeight estimates the weight of a partitioned stage, which is its share of the job's work. The estimate
// is half the total weight of the stages that produce its partitioned input. The real size of that input is
// unknown until these stages are done.
func (j *Job) exchangeWeight(stage int) int64 {
	sum := int64(0)
	for _, r := range plan.Reads(j.Plan, stage) {
		for _, n := range r.Stages {
			if plan.Divided(r) {
				sum += j.Stages[n].Weight
			}
		}
	}
	return min(sum/2+1, maxWeight)
}

// Scans yields the stages that read fragments, with their numbers.
func (j *Job) Scans() iter.Seq2[int, *Stage] {
	return func(yield func(int, *Stage) bool) {
		for n, g := range j.Stages {
			if plan.Scans(j.StagePlan(n)) && !yield(n, g) {
				return
			}
		}
	}
}

// Combines reports whether a row of the job's result can depend on several batches in a retry of dead letters.
// This is the case if the retry runs more than one stage before its commit. A pipeline counts as one stage.
func (j *Job) Combines() bool {
	stages := j.Stages
	if j.Before != nil {
		stages = j.Before.Stages
	}
	for n := j.retryFrom(stages) + 1; n <= len(j.Plan.Stages); n++ {
		if !j.StagePlan(n).Commits && !j.IsFed(n) {
			return true
		}
	}
	return false
}

// Progress returns how much of a planned job is done. It counts positions of the first stage. If later stages have
// a Weight too, it counts units of Weight instead.
func (j *Job) Progress() (done, total plan.Position) {
	for i, g := range j.Stages[1:] {
		if total += plan.Position(g.Weight); g.Complete() {
			done += plan.Position(g.Weight)
		} else {
			done += plan.Position(float64(g.Weight) * float64(g.Done.Size) / max(j.ExpectedWidth(i+1), 1))
		}
	}
	if first := j.Stages[1]; total == plan.Position(first.Weight) {
		return first.Done.Size, first.Width
	}
	return done, total
}

// MayReplan reports whether the job has an unfinished stage that may replace the stages after it.
func (j *Job) MayReplan() bool {
	return j.anyUnfinished(func(_ int, s *workpb.StagePlan) bool { return s.Replans })
}

// anyUnfinished reports whether match returns true for any incomplete stage.
func (j *Job) anyUnfinished(match func(stage int, s *workpb.StagePlan) bool) bool {
	for n := len(j.Stages) - 1; n > 0; n-- {
		if !j.Stages[n].Complete() && match(n, j.StagePlan(n)) {
			return true
		}
	}
	return false
}

// CheckTail validates the new stages that a replanning stage has returned. It returns an error if the stages in
// tail can't follow the given stage.
func (j *Job) CheckTail(stage int, tail *workpb.Plan) error {
	if plan.Count(tail) > 0 || len(tail.Stages) == 0 {
		return fmt.Errorf("it has %d fragments and %d stages: it needs stages, and can't add fragments", plan.Count(tail), len(tail.Stages))
	}
	p := plan.WithTail(j.Plan, stage, tail.Stages)
	if err := plan.CheckStages(p); err != nil {
		return err
	}
	for n := stage + 1; n <= len(p.Stages); n++ {
		for _, r := range plan.Reads(p, n) {
			for _, from := range r.Stages {
				if int(from) < stage && j.Stages[from].Dropped {
					return fmt.Errorf("stage %d (%s) reads stage %d, whose outputs were deleted after their last reader", n, p.Stages[n-1].Name, from)
				}
			}
		}
	}
	return nil
}

// replan replaces the stages after the given stage with the stages of tail.
func (j *Job) replan(stage int, tail *workpb.Plan) {
	j.setPlan(plan.WithTail(j.Plan, stage, tail.Stages))
	j.Stages = slices.Clone(j.Stages[:stage+1])
	j.addStages()
}

// Release holds the outputs of one stage that the job no longer needs.
type Release struct {
	Stage   int
	Outputs []Span
}

// Released returns the outputs that were dropped by the job's latest RangeDone fact, grouped by stage.
func (j *Job) Released() []Release { return j.released }

// release drops the outputs that no remaining stage will read. It looks only at the stages before the index
// current. It keeps the outputs of the last stage, and the outputs that a retry of dead letters may reuse.
func (j *Job) release(current int) {
	read, again := make([]bool, len(j.Stages)), current
	if from := j.retryFrom(j.Stages); from > 1 && j.Retriable() {
		again, read[from] = min(from, current), true
	}
	for n := again; n < len(j.Stages); n++ {
		for _, r := range plan.Reads(j.Plan, n) {
			for _, from := range r.Stages {
				// A retry of dead letters recomputes all stages starting at the index `again`. So it needs only
				// the outputs of the stages before that index.
				read[from] = read[from] || n >= current || int(from) < again
			}
		}
	}
	j.markNextRounds(read)
	retry := j.Retriable() || j.maySetAside()
	for n := 1; n < min(current, len(j.Stages)-1); n++ {
		g := j.Stages[n]
		keptForRetry := retry && j.continues(n) && !g.Held
		needed := read[n] || keptForRetry
		if !g.Dropped && !needed && !j.AwaitsClient(n) {
			j.released = append(j.released, Release{n, g.Done.List})
			g.dropOutputs()
			g.Dropped = true
		}
	}
}

// maySetAside reports whether an unfinished stage may still set records aside, which would make the job Retriable.
func (j *Job) maySetAside() bool {
	scansLater := func(_ int, s *workpb.StagePlan) bool { return plan.HasRecords(s) || s.Replans }
	allowsBad := !j.MaxBad().None() || j.ExcusesRuns()
	return allowsBad && !j.Consumed() && j.anyUnfinished(scansLater)
}

// ExcusesRuns reports whether the job may set aside any number of failed program runs, although it allows no other
// bad records. This is the case if a stage runs a program (see workpb.Runs), and the user has set no limit on bad
// records.
func (j *Job) ExcusesRuns() bool {
	hasRuns := func(s *workpb.StagePlan) bool { return s.Runs != nil }
	return j.MaxBad().None() && j.Settings.Limits.GetMaxBad() == nil && slices.ContainsFunc(j.Plan.GetStages(), hasRuns)
}

// continues reports whether a retry of dead letters may keep a stage's finished batches.
func (j *Job) continues(stage int) bool { return reusable(j.StagePlan(stage)) || j.InPipeline(stage) }

// reusable reports whether a stage's outputs depend only on its fragments.
func reusable(s *workpb.StagePlan) bool { return plan.Scans(s) && len(s.Reads) == 0 }
