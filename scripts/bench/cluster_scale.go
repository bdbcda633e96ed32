package main

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file measures how the coordinator's cost per lease grows with the number of workers. A measurement has four
// steps:
//
//  1. All simulated workers attach, but announce no credit, so they receive no leases.
//  2. The client submits all jobs.
//  3. The clock starts, and each worker announces its credit and from then on reports every lease as done.
//  4. The clock stops when the coordinator has acknowledged the last outcome.

// The default sizes for the benchmark named "scale". The flag -size multiplies the number of workers,
// and with it the number of jobs.
const (
	simulatedWorkerCount = 1_000
	jobsPerWorker        = 2
	batchesPerJob        = 100
	maxConcurrentCalls   = 64 // the client's concurrent calls
)

// measureCoordinatorScale prints the coordinator's CPU time per lease for two cluster sizes, and the lease rate that
// one core could sustain at that cost. The coordinator is a separate process, so its time excludes the simulated
// workers.
func (b *bench) measureCoordinatorScale() error {
	fmt.Printf("%8s %7s %9s %11s %8s %9s %18s\n", "workers", "jobs", "leases", "heartbeats", "wall s", "µs/lease", "leases/s per core")
	for _, size := range []float64{b.sizeFactor / 10, b.sizeFactor} {
		s := &workerSimulation{
			workerCount:      max(1, int(size*simulatedWorkerCount)),
			allJobsSubmitted: make(chan struct{}), allOutcomesAcked: make(chan struct{}),
		}
		s.jobIDs = make([]string, s.workerCount*jobsPerWorker)
		s.workerAttached = make(chan struct{}, s.workerCount)
		if err := s.run(b); err != nil {
			return err
		}
	}
	return nil
}

// workerSimulation is a real coordinator with simulated workers, which report each batch as done immediately. Each
// worker has its own connection and a single slot, so that every grant and outcome needs its own message, as it
// does when real batches end at different times.
type workerSimulation struct {
	workerCount      int
	jobIDs           []string      // the IDs of the submitted jobs
	workerAttached   chan struct{} // receives a value for each worker that has attached
	allJobsSubmitted chan struct{} // closed when all jobs are submitted
	allOutcomesAcked chan struct{} // closed when the coordinator has acknowledged the outcomes of all work
	ackedOutcomes    atomic.Int64
	ackedHeartbeats  atomic.Int64 // the heartbeats that the coordinator has acknowledged
}

// run starts the coordinator and the workers, and measures them.
func (s *workerSimulation) run(b *bench) error {
	c, err := b.newCluster()
	if err != nil {
		return err
	}
	defer c.stop()

	c.binaryPath = b.binaryPath("millrace")
	// The leases are long enough that none expires when the CPU is saturated.
	err = c.startLeader("127.0.0.1:0", "127.0.0.1:0", "--lease", "1m",
		"--max-jobs", strconv.Itoa(4*len(s.jobIDs)), "--keep-jobs", strconv.Itoa(len(s.jobIDs)))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	group, ctx := errgroup.WithContext(ctx)

	// The workers run until they are cancelled, so their errors matter only if the measurement hasn't succeeded.
	var measured bool
	for i := range s.workerCount {
		group.Go(func() error { return s.runSimulatedWorker(ctx, "w"+strconv.Itoa(i), c.serverAddress) })
	}

	group.Go(func() error {
		err := s.submitAndMeasure(ctx, c)
		measured = err == nil
		if measured {
			cancel()
		}
		return err
	})
	defer cancel()
	if err := group.Wait(); !measured {
		return err
	}
	return nil
}

// submitAndMeasure submits all jobs, lets the workers start, and prints the time that it takes to finish all
// batches.
func (s *workerSimulation) submitAndMeasure(ctx context.Context, c *cluster) error {
	for range s.workerCount {
		select {
		case <-s.workerAttached:
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return err
	}
	defer client.Close()

	spec := integerRangeJob(batchesPerJob, "nothing")
	// Disable speculation. Otherwise a queued batch would look like a straggler, and run twice.
	spec.Speculate = new(false)
	var group errgroup.Group
	group.SetLimit(maxConcurrentCalls)
	for i := range s.jobIDs {
		group.Go(func() error {
			job, err := client.Submit(ctx, spec, "")
			s.jobIDs[i] = job.GetId()
			return err
		})
	}

	if err := group.Wait(); err != nil {
		return err
	}
	before, err := processCPUTicks(c.leader.Process.Pid)
	if err != nil {
		return err
	}

	began := time.Now()
	s.ackedHeartbeats.Store(0)
	close(s.allJobsSubmitted)
	select {
	case <-s.allOutcomesAcked:
	case <-ctx.Done():
		return ctx.Err()
	}

	wall := time.Since(began)
	beats := s.ackedHeartbeats.Load()
	after, err := processCPUTicks(c.leader.Process.Pid)
	if err != nil {
		return err
	}
	if err := s.checkAllJobsDone(ctx, client); err != nil {
		return err
	}

	leases := s.ackedOutcomes.Load()
	seconds := float64(after-before) / cpuTicksPerSecond / float64(leases)
	fmt.Printf("%8d %7d %9d %11d %8.1f %9.0f %18.0f\n", s.workerCount, len(s.jobIDs), leases, beats, wall.Seconds(), seconds*1e6, 1/seconds)
	return nil
}

// checkAllJobsDone checks that every job is done with all of its batches.
func (s *workerSimulation) checkAllJobsDone(ctx context.Context, client *api.Client) error {
	var group errgroup.Group
	group.SetLimit(maxConcurrentCalls)
	for _, id := range s.jobIDs {
		group.Go(func() (err error) {
			var job *pb.Job
			for job, err = range client.Watch(ctx, id) {
				if err != nil {
					return err
				}
			}
			if done := job.GetStats().GetBatchesDone(); job.GetState() != pb.JobState_JOB_STATE_DONE || done != batchesPerJob {
				return fmt.Errorf("job %s is %s after %d of %d batches: %v", id, job.GetState(), done, batchesPerJob, job.GetFailure())
			}
			return nil
		})
	}
	return group.Wait()
}

// runSimulatedWorker runs one simulated worker on a new connection.
func (s *workerSimulation) runSimulatedWorker(ctx context.Context, name, server string) error {
	conn, err := grpc.NewClient(server, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()

	group, ctx := errgroup.WithContext(ctx)
	stream, err := workpb.NewWorkerServiceClient(conn).Session(ctx, grpc.WaitForReady(true))
	if err != nil {
		return err
	}

	responses := make(chan *workpb.SessionResponse)
	group.Go(func() error { return s.runSessionLoop(ctx, name, stream.Send, responses) })
	group.Go(func() error {
		for {
			response, err := stream.Recv()
			if err != nil {
				return fmt.Errorf("worker %s: %w", name, err)
			}
			select {
			case responses <- response:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	})
	return group.Wait()
}

// runSessionLoop attaches a worker, reports its leases as done, and sends heartbeats at the interval that the
// coordinator specifies.
func (s *workerSimulation) runSessionLoop(
	ctx context.Context, name string, send func(*workpb.SessionRequest) error, responses <-chan *workpb.SessionResponse,
) error {
	heartbeats := time.NewTicker(time.Second)
	defer heartbeats.Stop()
	started := s.allJobsSubmitted
	sequence := uint64(0)
	request := &workpb.SessionRequest{Attach: &workpb.Attach{
		ProtocolVersion: protocol.Version, Worker: name, Session: 1, Slots: 1, MemoryBytes: 1 << 30, Processors: []string{"function:nothing"},
	}}
	for {
		if request != nil {
			if err := send(request); err != nil {
				return err
			}
		}

		select {
		case <-started:
			started = nil
			request = &workpb.SessionRequest{Credit: &workpb.Credit{Leases: 1}}
		case <-heartbeats.C:
			sequence++
			request = &workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: sequence}}
		case response := <-responses:
			if attached := response.GetAttached(); attached != nil {
				heartbeats.Reset(attached.GetHeartbeatInterval().AsDuration())
				s.workerAttached <- struct{}{}
			}
			if response.GetAckedHeartbeat() != 0 {
				s.ackedHeartbeats.Add(1)
			}
			if err := s.recordAcks(response.GetAcks()); err != nil {
				return err
			}
			request = successReport(response.GetGrants())
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// recordAcks counts the outcomes that the coordinator has acknowledged, and closes s.allOutcomesAcked after the last
// one.
func (s *workerSimulation) recordAcks(acks []*workpb.OutcomeAck) error {
	for _, ack := range acks {
		if ack.GetRefusalReason() != "" {
			return fmt.Errorf("the coordinator refused an outcome: %s", ack.GetRefusalReason())
		}

		// Each job has one lease for planning, and one for each batch.
		if s.ackedOutcomes.Add(1) == int64(len(s.jobIDs)*(1+batchesPerJob)) {
			close(s.allOutcomesAcked)
		}
	}
	return nil
}

// Every outcome that a simulated worker reports reuses these values.
var (
	fakeBatchDuration = durationpb.New(time.Millisecond)
	fakeBatchCounters = &pb.Counters{RecordsIn: 1}
	fakePlan          = &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: batchesPerJob, Records: batchesPerJob}},
		Stages: []*workpb.StagePlan{{
			Name: "nothing", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: batchesPerJob},
		}},
		ResultFormat:  pb.Format_FORMAT_LINES,
		ResultColumns: []*workpb.Column{{Name: "line", Type: "VARCHAR"}},
	}
)

// successReport builds a worker's message that reports leases as done and requests as many new ones. It
// returns nil if leases is empty.
func successReport(leases []*workpb.Lease) *workpb.SessionRequest {
	if len(leases) == 0 {
		return nil
	}
	request := &workpb.SessionRequest{Credit: &workpb.Credit{Leases: uint32(len(leases))}}
	for _, l := range leases {
		o := &workpb.Outcome{
			Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
			Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Elapsed: fakeBatchDuration, Counters: fakeBatchCounters,
		}
		if l.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN {
			o.Plan = fakePlan
		}
		request.Outcomes = append(request.Outcomes, o)
	}
	return request
}
