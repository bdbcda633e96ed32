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

// The default sizes for the benchmark named "scale". The flag -size multiplies the number of workers,
// and with it the number of jobs.
const (
	scaleWorkers  = 1_000
	jobsPerWorker = 2
	batchesPerJob = 100
	callsAtOnce   = 64 // the client's concurrent calls
)

// scale prints the coordinator's CPU time per lease for two cluster sizes, and the lease rate that one core could
// sustain at that cost. The coordinator is a separate process, so its time excludes the simulated workers.
func (b *bench) scale() error {
	fmt.Printf("%8s %7s %9s %11s %8s %9s %18s\n", "workers", "jobs", "leases", "heartbeats", "wall s", "µs/lease", "leases/s per core")
	for _, size := range []float64{b.size / 10, b.size} {
		s := &simulation{workers: max(1, int(size*scaleWorkers)), started: make(chan struct{}), finished: make(chan struct{})}
		s.jobs = make([]string, s.workers*jobsPerWorker)
		s.attached = make(chan struct{}, s.workers)
		if err := s.run(b); err != nil {
			return err
		}
	}
	return nil
}

// simulation is a real coordinator with simulated workers, which report each batch as done immediately. Each
// worker has its own connection and a single slot, so that every grant and outcome needs its own message, as it
// does when real batches end at different times.
type simulation struct {
	workers  int
	jobs     []string      // the IDs of the submitted jobs
	attached chan struct{} // receives a value for each worker that has attached
	started  chan struct{} // closed when all jobs are submitted
	finished chan struct{} // closed when the coordinator has acknowledged the outcomes of all work
	acks     atomic.Int64
	beats    atomic.Int64 // the heartbeats that the coordinator has answered
}

// run starts the coordinator and the workers, and measures them.
func (s *simulation) run(b *bench) error {
	c, err := b.newCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	c.program = b.program("millrace")
	// The leases are long enough that none expires when the CPU is saturated.
	err = c.start("127.0.0.1:0", "127.0.0.1:0", "--lease", "1m",
		"--max-jobs", strconv.Itoa(4*len(s.jobs)), "--keep-jobs", strconv.Itoa(len(s.jobs)))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	group, ctx := errgroup.WithContext(ctx)
	var measured bool
	for i := range s.workers {
		group.Go(func() error { return s.connect(ctx, "w"+strconv.Itoa(i), c.server) })
	}
	group.Go(func() error {
		err := s.measure(ctx, c)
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

// measure submits all jobs, lets the workers start, and prints the time that it takes to finish all
// batches.
func (s *simulation) measure(ctx context.Context, c *cluster) error {
	for range s.workers {
		select {
		case <-s.attached:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	client, err := api.Dial(c.server)
	if err != nil {
		return err
	}
	defer client.Close()
	spec := integers(batchesPerJob, "nothing")
	// Disable speculation. Otherwise a queued batch would look like a straggler, and run twice.
	spec.Speculate = new(false)
	var group errgroup.Group
	group.SetLimit(callsAtOnce)
	for i := range s.jobs {
		group.Go(func() error {
			job, err := client.Submit(ctx, spec, "")
			s.jobs[i] = job.GetId()
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	before, err := processorTicks(c.leader.Process.Pid)
	if err != nil {
		return err
	}
	began := time.Now()
	s.beats.Store(0)
	close(s.started)
	select {
	case <-s.finished:
	case <-ctx.Done():
		return ctx.Err()
	}
	wall := time.Since(began)
	beats := s.beats.Load()
	after, err := processorTicks(c.leader.Process.Pid)
	if err != nil {
		return err
	}
	if err := s.verify(ctx, client); err != nil {
		return err
	}
	leases := s.acks.Load()
	seconds := float64(after-before) / ticksPerSecond / float64(leases)
	fmt.Printf("%8d %7d %9d %11d %8.1f %9.0f %18.0f\n", s.workers, len(s.jobs), leases, beats, wall.Seconds(), seconds*1e6, 1/seconds)
	return nil
}

// verify checks that every job is done with all of its batches.
func (s *simulation) verify(ctx context.Context, client *api.Client) error {
	var group errgroup.Group
	group.SetLimit(callsAtOnce)
	for _, id := range s.jobs {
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

// connect runs one simulated worker on a new connection.
func (s *simulation) connect(ctx context.Context, name, server string) error {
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
	group.Go(func() error { return s.work(ctx, name, stream.Send, responses) })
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

// work attaches a worker, answers its grants, and sends heartbeats at the interval that the coordinator specifies.
func (s *simulation) work(
	ctx context.Context, name string, send func(*workpb.SessionRequest) error, responses <-chan *workpb.SessionResponse,
) error {
	heartbeats := time.NewTicker(time.Second)
	defer heartbeats.Stop()
	started := s.started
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
				s.attached <- struct{}{}
			}
			if response.GetAckedHeartbeat() != 0 {
				s.beats.Add(1)
			}
			if err := s.count(response.GetAcks()); err != nil {
				return err
			}
			request = outcomes(response.GetGrants())
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// count counts the outcomes that the coordinator has acknowledged, and closes s.finished after the last
// one.
func (s *simulation) count(acks []*workpb.OutcomeAck) error {
	for _, ack := range acks {
		if ack.GetRefusalReason() != "" {
			return fmt.Errorf("the coordinator refused an outcome: %s", ack.GetRefusalReason())
		}
		if s.acks.Add(1) == int64(len(s.jobs)*(1+batchesPerJob)) {
			close(s.finished)
		}
	}
	return nil
}

// Every outcome that a simulated worker reports reuses these values.
var (
	emptyElapsed  = durationpb.New(time.Millisecond)
	emptyCounters = &pb.Counters{RecordsIn: 1}
	emptyPlan     = &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: batchesPerJob, Records: batchesPerJob}},
		Stages: []*workpb.StagePlan{{
			Name: "nothing", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: batchesPerJob},
		}},
		ResultFormat:  pb.Format_FORMAT_LINES,
		ResultColumns: []*workpb.Column{{Name: "line", Type: "VARCHAR"}},
	}
)

// outcomes builds a worker's message that reports leases as done and asks for as many new ones. It
// returns nil if leases is empty.
func outcomes(leases []*workpb.Lease) *workpb.SessionRequest {
	if len(leases) == 0 {
		return nil
	}
	request := &workpb.SessionRequest{Credit: &workpb.Credit{Leases: uint32(len(leases))}}
	for _, l := range leases {
		o := &workpb.Outcome{
			Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
			Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Elapsed: emptyElapsed, Counters: emptyCounters,
		}
		if l.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN {
			o.Plan = emptyPlan
		}
		request.Outcomes = append(request.Outcomes, o)
	}
	return request
}
