package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// The stages of a pipeline run at the same time. A producer's outputs move into its consumer's queue in order:
// each output moves as soon as all earlier outputs have moved. The records in the output then get the consumer's
// next positions, so a position always refers to the same record. If a retry recovers records, they get new
// positions at the end, and the calls for the other records are not repeated.

// Feeds reports whether a stage is a producer in a pipeline, which feeds the next stage.
func (job *Job) Feeds(index int) bool { return index > 0 && job.StagePlan(index).Feeds }

// IsFed reports whether a stage is a consumer in a pipeline, which is fed by the previous stage.
func (job *Job) IsFed(index int) bool { return job.Feeds(index - 1) }

// InPipeline reports whether a stage is a producer or a consumer.
func (job *Job) InPipeline(index int) bool { return job.Feeds(index) || job.IsFed(index) }

// PipelineEnd returns the last stage of the pipeline that contains the given stage. If the stage is not in a
// pipeline, PipelineEnd returns the stage itself.
func (job *Job) PipelineEnd(index int) int {
	for job.Feeds(index) {
		index++
	}
	return index
}

// flow updates the queues of a pipeline after one of its stages has finished a range. The argument front is the
// stage's Front before that range was finished.
func (job *Job) flow(r model.Range, front model.Position) {
	stage := job.Stages[r.Stage]
	job.dequeue(stage, front, stage.Front)
	if job.Feeds(r.Stage) {
		job.enqueue(stage, job.Stages[r.Stage+1], front, stage.Front)
		if job.Unordered(job.PipelineEnd(r.Stage)) {
			job.enqueue(stage, job.Stages[r.Stage+1], r.From, r.To)
		}
	}
	job.markGrowing()
}

// enqueue moves the producer's outputs for the positions [from, to) into the consumer's queue.
func (job *Job) enqueue(producer, consumer *Stage, from, to model.Position) {
	first := producer.Done.After(from)
	end := producer.Done.After(to)
	for i := first; i < end; i++ {
		x := &producer.Done.List[i]
		if n := RecordsOf(x.Value); n > 0 {
			consumer.Queue.Put(consumer.Width, consumer.Width+n, x.Value)
			consumer.Width += n
		} else {
			job.spent = append(job.spent, *x)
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
// to]. It keeps any input with records that were dead-lettered, because a retry of dead letters needs it.
func (job *Job) dequeue(stage *Stage, from, to model.Position) {
	for i := stage.Queue.After(from); i < len(stage.Queue.List) && stage.Queue.List[i].To <= to; {
		if x := stage.Queue.List[i]; stage.DeadLettered.Overlaps(x.From, x.To) {
			i++
		} else {
			job.spent = append(job.spent, x)
			stage.Queue.Remove(i, i+1)
		}
	}
}

// Queued estimates how many records in a stage's queue lie beyond its Front.
func (stage *Stage) Queued() model.Position { return min(stage.Width-stage.Front, stage.Queue.Size) }

// Spent returns the outputs that the job's latest RangeDone fact has dropped from a pipeline. During a retry of
// dead letters, it leaves out the outputs that the job would need again if the retry failed.
func (job *Job) Spent() []Span {
	return slices.DeleteFunc(slices.Clone(job.spent), func(x Span) bool { return queues(job.Before.stages(), x.Value.GetObject()) })
}

// markGrowing updates the Growing field of every stage.
func (job *Job) markGrowing() {
	for n, stage := range job.Stages {
		stage.Growing = job.IsFed(n) && !job.Stages[n-1].Complete()
	}
}

// cutOff ends a stage early, at the end of its finished prefix (Stage.Front). It also ends the stages that feed
// this stage.
func (job *Job) cutOff(index int) {
	stage := job.Stages[index]
	stage.cutOff()
	if job.IsFed(index) {
		job.dequeue(stage, stage.Front, 1<<62)
		job.cutOff(index - 1)
	}
}

// ExpectedWidth estimates the final width of a stage.
func (job *Job) ExpectedWidth(index int) float64 {
	stage := job.Stages[index]
	if !stage.Growing || stage.Width == 0 {
		return float64(stage.Width)
	}
	producer := job.Stages[index-1]
	made := float64(max(producer.Sum.GetRecordsOut(), int64(stage.Width)))
	return made * job.ExpectedWidth(index-1) / float64(max(producer.Done.Size, 1))
}

// RetryAppends reports whether a retry of dead letters would append records to the end of a pipeline's queue. The
// consumer would then get these records out of their original order.
func (job *Job) RetryAppends() bool {
	for n, stage := range job.Stages {
		if job.Feeds(n) && stage.hasDeadLettered() {
			return true
		}
	}
	return false
}

// queues reports whether an object is in the queue of any of the given stages.
func queues(stages []*Stage, object string) bool {
	isObject := func(x Span) bool { return x.Value.GetObject() == object }
	return object != "" && slices.ContainsFunc(stages, func(stage *Stage) bool { return slices.ContainsFunc(stage.Queue.List, isObject) })
}
