package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// The stages of a pipeline run at the same time. A producer's outputs move into its consumer's queue in order:
// each output moves as soon as all earlier outputs have moved. The records in the output then get the consumer's
// next positions, so a position always refers to the same record. If a retry recovers records, they get new
// positions at the end, and the calls for the other records are not repeated.

// Feeds reports whether a stage is a producer in a pipeline, which feeds the next stage.
func (j *Job) Feeds(stage int) bool { return stage > 0 && j.StagePlan(stage).Feeds }

// IsFed reports whether a stage is a consumer in a pipeline, which is fed by the previous stage.
func (j *Job) IsFed(stage int) bool { return j.Feeds(stage - 1) }

// InPipeline reports whether a stage is a producer or a consumer.
func (j *Job) InPipeline(stage int) bool { return j.Feeds(stage) || j.IsFed(stage) }

// PipelineEnd returns the last stage of the pipeline that contains the given stage. If the stage is not in a
// pipeline, PipelineEnd returns the stage itself.
func (j *Job) PipelineEnd(stage int) int {
	for j.Feeds(stage) {
		stage++
	}
	return stage
}

// flow updates the queues of a pipeline after one of its stages has finished a range. The argument front is the
// stage's Front before that range was finished.
func (j *Job) flow(r plan.Range, front plan.Position) {
	g := j.Stages[r.Stage]
	j.dequeue(g, front, g.Front)
	if j.Feeds(r.Stage) {
		j.enqueue(g, j.Stages[r.Stage+1], front, g.Front)
		if j.Unordered(j.PipelineEnd(r.Stage)) {
			j.enqueue(g, j.Stages[r.Stage+1], r.From, r.To)
		}
	}
	j.markGrowing()
}

// enqueue moves the producer's outputs for the positions [from, to) into the consumer's queue.
func (j *Job) enqueue(producer, consumer *Stage, from, to plan.Position) {
	first, end := producer.Done.After(from), producer.Done.After(to)
	for i := first; i < end; i++ {
		x := &producer.Done.List[i]
		if n := RecordsOf(x.Value); n > 0 {
			consumer.Queue.Put(consumer.Width, consumer.Width+n, x.Value)
			consumer.Width += n
		} else {
			j.spent = append(j.spent, *x)
		}
		producer.Bytes -= x.Value.GetBytes()
		x.Value = nil
	}
	for i := end; i >= first; i-- {
		producer.join(i - 1)
	}
	consumer.HandedOut = consumer.Width
}

// dequeue removes the processed inputs from a stage's queue. These are the inputs that end in the range (from,
// to]. It keeps any input with records that were set aside, because a retry of dead letters needs it.
func (j *Job) dequeue(g *Stage, from, to plan.Position) {
	for i := g.Queue.After(from); i < len(g.Queue.List) && g.Queue.List[i].To <= to; {
		if x := g.Queue.List[i]; g.Aside.Overlaps(x.From, x.To) {
			i++
		} else {
			j.spent = append(j.spent, x)
			g.Queue.Remove(i, i+1)
		}
	}
}

// Queued estimates how many records in a stage's queue lie beyond its Front.
func (g *Stage) Queued() plan.Position { return min(g.Width-g.Front, g.Queue.Size) }

// Spent returns the outputs that the job's latest RangeDone fact has dropped from a pipeline. During a retry of
// dead letters, it leaves out the outputs that the job would need again if the retry failed.
func (j *Job) Spent() []Span {
	return slices.DeleteFunc(slices.Clone(j.spent), func(x Span) bool { return queues(j.Before.stages(), x.Value.GetObject()) })
}

// markGrowing updates the Growing field of every stage.
func (j *Job) markGrowing() {
	for n, g := range j.Stages {
		g.Growing = j.IsFed(n) && !j.Stages[n-1].Complete()
	}
}

// cutOff ends a stage early, at the end of its finished prefix (Stage.Front). It also ends the stages that feed
// this stage.
func (j *Job) cutOff(stage int) {
	g := j.Stages[stage]
	g.cutOff()
	if j.IsFed(stage) {
		j.dequeue(g, g.Front, 1<<62)
		j.cutOff(stage - 1)
	}
}

// ExpectedWidth estimates the final width of a stage.
func (j *Job) ExpectedWidth(stage int) float64 {
	g := j.Stages[stage]
	if !g.Growing || g.Width == 0 {
		return float64(g.Width)
	}
	producer := j.Stages[stage-1]
	made := float64(max(producer.Sum.GetRecordsOut(), int64(g.Width)))
	return made * j.ExpectedWidth(stage-1) / float64(max(producer.Done.Size, 1))
}

// RetryAppends reports whether a retry of dead letters would append records to the end of a pipeline's queue. The
// consumer would then get these records out of their original order.
func (j *Job) RetryAppends() bool {
	for n, g := range j.Stages {
		if j.Feeds(n) && g.hasAside() {
			return true
		}
	}
	return false
}

// queues reports whether an object is in the queue of any of the given stages.
func queues(stages []*Stage, object string) bool {
	isObject := func(x Span) bool { return x.Value.GetObject() == object }
	return object != "" && slices.ContainsFunc(stages, func(g *Stage) bool { return slices.ContainsFunc(g.Queue.List, isObject) })
}
