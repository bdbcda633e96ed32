package sim

import (
	"math"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file describes the jobs of a workloadWorld: the plan that the real planner would make, and what each stage costs.

// endlessRecordCount is more items than a job can finish while it is measured.
const endlessRecordCount = 10_000

type workloadJob struct {
	settings *facts.JobSettings
	shape    jobspec.Shape
	input    *workpb.Fragment
	stages   []*workloadStage
	onEnd    func() // may be nil

	id                   model.JobID
	submittedAt, endedAt simTime
	firstBatchAt         simTime
	hasSucceeded         bool
	endedSlotTime        time.Duration // the slot time of the attempts that have ended
}

// workloadStage is a stage with its costs, all of which are for one slot of a worker of normal speed.
type workloadStage struct {
	*workpb.StagePlan
	// secondsPerPosition is the time for a byte of a query, an item, a record or a partition.
	secondsPerPosition float64
	// slowPositions has the positions that take another time. It applies only to calls and items.
	slowPositions map[int64]time.Duration
	// fixedCost returns the time that a batch takes besides its positions, given its first position. It may be nil.
	fixedCost func(from int64) time.Duration
	// timePerRowGroup is the time to download and decompress each row group of which a batch reads any part.
	timePerRowGroup time.Duration
	// timePerInput is the time to open each output of an earlier stage.
	timePerInput time.Duration
	// loadingTime is how long a new process takes before its first call.
	loadingTime time.Duration
	// linkBytesPerSecond is set if the input comes through the coordinator's link, which all workers share.
	linkBytesPerSecond float64
	// outputBytesPerPosition is the size of the output.
	outputBytesPerPosition float64
	// flakyInterval is set if the first call fails for one in that many records. The retry follows after flakyBackoff.
	flakyInterval int64
	// needsWholeWorker means that a batch runs out of memory unless it has all of its worker's slots.
	needsWholeWorker bool
}

func (s *workloadStage) needs() resources.Totals { return resources.TotalsForStage(s.StagePlan) }

func slowPositionsInRange(from, to int64, each time.Duration) map[int64]time.Duration {
	slow := map[int64]time.Duration{}
	for position := from; position < to; position++ {
		slow[position] = each
	}
	return slow
}

func newWorkloadJob(unit workpb.Unit, extent int64, first *workloadStage) *workloadJob {
	first.Input = workpb.StageInput_STAGE_INPUT_SOURCE
	return &workloadJob{
		settings: &facts.JobSettings{Limits: &pb.Limits{}},
		input:    &workpb.Fragment{Unit: unit, Extent: extent},
		stages:   []*workloadStage{first},
	}
}

// queryJob returns a query that scans a text file at 100 MB/s in each slot.
func queryJob(bytes int64) *workloadJob {
	j := newWorkloadJob(workpb.Unit_UNIT_BYTES, bytes, &workloadStage{
		StagePlan: &workpb.StagePlan{Output: workpb.OutputKind_OUTPUT_KIND_ARROW}, secondsPerPosition: 1 / 100e6,
	})
	j.input.SizeBytes = bytes
	return j
}

// rowsPerGroup is the size of a row group in a Parquet file.
const rowsPerGroup = 1_000_000

// parquetQueryJob returns a query that scans a Parquet file, and spends most of its time on fetching the row groups.
func parquetQueryJob(rowGroups int64, each time.Duration) *workloadJob {
	j := queryJob(rowGroups * 100e6)
	j.input.Unit = workpb.Unit_UNIT_ROWS
	j.input.Extent = rowGroups * rowsPerGroup
	for group := int64(1); group < rowGroups; group++ {
		j.input.Cuts = append(j.input.Cuts, group*rowsPerGroup)
	}
	j.lastStage().timePerRowGroup = each
	return j
}

// itemJob returns a job that runs a program for each item, in a batch of its own.
func itemJob(items int64, each time.Duration) *workloadJob {
	step := &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}, Needs: &workpb.Needs{}}
	plan := &workpb.StagePlan{
		Steps: []*workpb.Step{step}, Requires: []string{universalFunction}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1},
	}
	return newWorkloadJob(workpb.Unit_UNIT_RECORDS, items, &workloadStage{StagePlan: plan, secondsPerPosition: each.Seconds()})
}

// functionJob returns a job that calls a Python function for each record.
func functionJob(records int64, each time.Duration) *workloadJob {
	return newWorkloadJob(workpb.Unit_UNIT_RECORDS, records, functionStage(each))
}

// batchFunctionJob returns a job that passes all records of a batch to a Python function in one call.
func batchFunctionJob(records int64, each time.Duration) *workloadJob {
	j := functionJob(records, each)
	j.lastStage().Steps[0].GetPython().Options = &pb.PythonOptions{Batches: true}
	return j
}

func functionStage(each time.Duration) *workloadStage {
	step := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}, Needs: &workpb.Needs{}}
	plan := &workpb.StagePlan{
		Steps: []*workpb.Step{step}, Requires: []string{universalFunction}, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
		Cut: &workpb.CutPolicy{}, Calls: &workpb.CallTraits{MayStop: true, Timed: true, Positions: 1, Retries: 3},
	}
	return &workloadStage{StagePlan: plan, secondsPerPosition: each.Seconds(), outputBytesPerPosition: 100}
}

// streamJob returns a stream whose driver makes a checkpoint every 20 seconds.
func streamJob() *workloadJob {
	plan := &workpb.StagePlan{
		Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		Cut:    &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
	}
	j := newWorkloadJob(workpb.Unit_UNIT_RECORDS, math.MaxInt32, &workloadStage{StagePlan: plan, secondsPerPosition: 20})
	j.settings.IsStream = true
	return j
}

// by sets the job's user and priority.
func (j *workloadJob) by(user string, priority int32) *workloadJob {
	j.settings.User = user
	j.settings.Priority = priority
	return j
}

// needing sets what each batch of the job's last stage needs.
func (j *workloadJob) needing(cpus, gpus int) *workloadJob {
	j.lastStage().Steps[0].Needs = &workpb.Needs{Cpus: uint32(cpus), MilliGpus: uint32(1000 * gpus)}
	return j
}

func (j *workloadJob) lastStage() *workloadStage { return j.stages[len(j.stages)-1] }

// thenShuffle adds a stage that reads the last one's output by key, and takes the given time in total.
func (j *workloadJob) thenShuffle(total time.Duration) *workloadStage {
	const partitions = 1 << 14
	j.lastStage().Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	return j.addStage(&workloadStage{secondsPerPosition: total.Seconds() / partitions, StagePlan: &workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: partitions, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
		Reads: []*workpb.StageRead{{Stages: []uint32{uint32(len(j.stages))}, Mode: workpb.ReadMode_READ_MODE_HASH}},
	}})
}

// thenCollect adds a stage that reads all of the last one's output in one batch.
func (j *workloadJob) thenCollect(total time.Duration) *workloadStage {
	plan := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_ARROW}
	return j.addStage(&workloadStage{StagePlan: plan, secondsPerPosition: total.Seconds()})
}

// thenCall adds a function that receives the last stage's records while that stage is still running.
func (j *workloadJob) thenCall(each time.Duration, concurrency uint32) *workloadStage {
	j.lastStage().Feeds = true
	s := functionStage(each)
	s.Input = workpb.StageInput_STAGE_INPUT_RECORDS
	s.Reads = []*workpb.StageRead{{Stages: []uint32{uint32(len(j.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD}}
	j.settings.StepLimits = append(j.settings.StepLimits, &pb.StepLimits{Concurrency: concurrency})
	s.Steps[0].JobStage = uint32(len(j.settings.StepLimits))
	return j.addStage(s)
}

func (j *workloadJob) addStage(s *workloadStage) *workloadStage {
	j.stages = append(j.stages, s)
	return s
}

func (j *workloadJob) plan() *workpb.Plan {
	plan := &workpb.Plan{Fragments: []*workpb.Fragment{j.input}}
	for _, s := range j.stages {
		plan.Stages = append(plan.Stages, s.StagePlan)
	}
	return plan
}
