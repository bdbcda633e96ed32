package main

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// The default sizes for the benchmark named "scale". The flag -size multiplies the number of workers,
// and with it the number of jobs.
const (
	scaleWorkers   = 1_000
	jobsPerWorker  = 10
	batchesPerJob  = 100
	slotsPerWorker = 4
	callsAtOnce    = 64 // the client's concurrent calls
)

// scale prints the CPU time per batch for two cluster sizes. It measures this whole process, so the time
// includes the client and the simulated workers as well as the coordinator.
func (b *bench) scale() error {
	// Allocate the same heap ballast as a real coordinator. It makes garbage collections less frequent.
	ballast := make([]byte, 64<<20)
	defer runtime.KeepAlive(ballast)
	fmt.Printf("%8s %7s %10s %8s %10s\n", "workers", "jobs", "batches", "wall s", "µs/batch")
	for _, size := range []float64{b.size / 10, b.size} {
		s := &simulation{workers: max(1, int(size*scaleWorkers)), started: make(chan struct{}), finished: make(chan struct{})}
		s.jobs = make([]string, s.workers*jobsPerWorker)
		if err := s.run(b); err != nil {
			return err
		}
	}
	return nil
}

// simulation is a real coordinator with simulated workers, which report each batch as done immediately.
type simulation struct {
	workers  int
	jobs     []string      // the IDs of the submitted jobs
	started  chan struct{} // closed when all jobs are submitted
	finished chan struct{} // closed when the coordinator has acknowledged the outcomes of all work
	acks     atomic.Int64
}

// run starts the coordinator and the workers, and measures them.
func (s *simulation) run(b *bench) error {
	folder, err := os.MkdirTemp(b.folder, "scale-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	objects, err := store.OpenFolder(folder)
	if err != nil {
		return err
	}
	defer objects.Close()
	coord, err := coordinator.New(coordinator.Config{
		Store: objects, Lasting: true, Address: "scale", MaxJobs: 4 * len(s.jobs), KeepJobs: len(s.jobs),
		Lease: time.Minute, // long enough that no lease expires when the CPU is saturated
	})
	if err != nil {
		return err
	}
	c, err := b.serveHere(coord, func(server *grpc.Server) { coord.Register(server) })
	if err != nil {
		return err
	}
	defer c.stop()
	ctx, cancel := context.WithCancel(context.Background())
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return coord.Run(ctx) })
	var measured bool
	for i := range s.workers {
		stream := &memoryStream{
			ctx:       ctx,
			requests:  make(chan *workpb.SessionRequest, 64),
			responses: make(chan *workpb.SessionResponse, 64),
		}
		group.Go(func() error { return coord.WorkerService().Session(stream) })
		group.Go(func() error { return s.work("w"+strconv.Itoa(i), stream) })
	}
	group.Go(func() error {
		err := s.measure(ctx, c.server)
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
func (s *simulation) measure(ctx context.Context, server string) error {
	client, err := api.Dial(server)
	if err != nil {
		return err
	}
	defer client.Close()
	spec := integers(batchesPerJob, "nothing")
	// Disable speculation. Otherwise a queued batch would look like a straggler, and run twice.
	spec.Speculate = new(false)
	runtime.GC()
	began := time.Now()
	before := processorTime()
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
	close(s.started)
	select {
	case <-s.finished:
	case <-ctx.Done():
		return ctx.Err()
	}
	wall := time.Since(began)
	spent := processorTime() - before
	if err := s.verify(ctx, client); err != nil {
		return err
	}
	batches := len(s.jobs) * batchesPerJob
	fmt.Printf("%8d %7d %10d %8.1f %10.1f\n", s.workers, len(s.jobs), batches, wall.Seconds(), spent.Seconds()*1e6/float64(batches))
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

// processorTime returns the user and system time of this process.
func processorTime() time.Duration {
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // fails only for wrong arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// work runs one simulated worker.
func (s *simulation) work(name string, stream *memoryStream) error {
	heartbeats := time.NewTicker(time.Second)
	defer heartbeats.Stop()
	started := s.started
	sequence := uint64(0)
	request := &workpb.SessionRequest{Attach: &workpb.Attach{
		Protocol: protocol.Version, Worker: name, Session: 1, Slots: slotsPerWorker, MemoryBytes: 1 << 30, Processors: []string{"function:nothing"},
	}}
	for {
		if request != nil {
			if err := put(stream.ctx, stream.requests, request); err != nil {
				return err
			}
		}
		select {
		case <-started:
			started = nil
			request = &workpb.SessionRequest{Credit: &workpb.Credit{Leases: slotsPerWorker}}
		case <-heartbeats.C:
			sequence++
			request = &workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: sequence}}
		case response := <-stream.responses:
			if err := s.count(response.GetAcks()); err != nil {
				return err
			}
			request = outcomes(response.GetGrants())
		case <-stream.ctx.Done():
			return stream.ctx.Err()
		}
	}
}

// count counts the outcomes that the coordinator has acknowledged, and closes s.finished after the last
// one.
func (s *simulation) count(acks []*workpb.OutcomeAck) error {
	for _, ack := range acks {
		if ack.GetRefused() != "" {
			return fmt.Errorf("the coordinator refused an outcome: %s", ack.GetRefused())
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
			Cut: &workpb.Cut{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: batchesPerJob},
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

// memoryStream is an in-memory replacement for the gRPC stream between the coordinator and a worker. It
// still decodes each request and encodes each response, so that this CPU time is measured too.
type memoryStream struct {
	grpc.ServerStream
	ctx       context.Context
	requests  chan *workpb.SessionRequest
	responses chan *workpb.SessionResponse
	in, out   []byte // reused buffers
}

func (m *memoryStream) Context() context.Context { return m.ctx }

func (m *memoryStream) Recv() (_ *workpb.SessionRequest, err error) {
	select {
	case sent := <-m.requests:
		m.in, err = (proto.MarshalOptions{}).MarshalAppend(m.in[:0], sent)
		if err != nil {
			return nil, err
		}
		request := &workpb.SessionRequest{}
		return request, proto.Unmarshal(m.in, request)
	case <-m.ctx.Done():
		return nil, m.ctx.Err()
	}
}

func (m *memoryStream) Send(response *workpb.SessionResponse) (err error) {
	m.out, err = (proto.MarshalOptions{}).MarshalAppend(m.out[:0], response)
	if err != nil {
		return err
	}
	return put(m.ctx, m.responses, response)
}

func put[T any](ctx context.Context, to chan<- T, message T) error {
	select {
	case to <- message:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
