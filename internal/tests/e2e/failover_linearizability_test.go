//go:build unix

package e2e

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// In this test, clients submit, get, cancel and remove jobs while leaders are killed one after another. It
// checks that the answers are linearizable: one sequential coordinator could have given them.

// jobRequest is a client's call. It names the job by its key, or by its ID once that is known.
type jobRequest struct {
	operation string // submit, get, cancel or remove
	key       string
	jobID     string
}

// jobResponse is the response to a request.
type jobResponse struct {
	lost      bool // no response came; the call may have taken effect, or may do so later
	jobID     string
	hasEnded  bool   // the job has ended
	errorCode string // why the request was refused
}

// jobModel is the model's state for the job with one key. There is no worker, so a job ends only when it is
// cancelled.
type jobModel struct {
	phase jobPhase
	jobID string // empty until a client has received the ID
}

type jobPhase int

const (
	phaseUnused jobPhase = iota // the key is unused
	phaseWaiting
	phaseCancelled
	phaseRemoved
)

// sequentialModel is the model: a coordinator that handles one request at a time.
var sequentialModel = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, o := range history {
			key := o.Input.(jobRequest).key
			byKey[key] = append(byKey[key], o)
		}
		var parts [][]porcupine.Operation
		for _, part := range byKey {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return jobModel{} },
	Step: func(state, input, output any) (bool, any) {
		return state.(jobModel).step(input.(jobRequest), output.(jobResponse))
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v: %+v", input, output) },
	DescribeState:     func(state any) string { return fmt.Sprintf("%+v", state) },
}

// step reports whether the model allows an answer, and returns the next state.
func (s jobModel) step(r jobRequest, a jobResponse) (bool, jobModel) {
	right, next := jobResponse{jobID: s.jobID}, s
	switch {
	case r.operation == "submit" && s.phase == phaseUnused:
		next = jobModel{phaseWaiting, a.jobID}
		right.jobID = a.jobID
	case r.operation == "submit" && s.phase == phaseRemoved:
		right.errorCode = api.Conflict.String()
	case s.phase == phaseRemoved, s.phase == phaseUnused:
		right.errorCode = api.NotFound.String()
	case r.operation == "cancel":
		next.phase = phaseCancelled
	case r.operation == "remove" && s.phase == phaseWaiting:
		right.errorCode = api.Conflict.String()
	case r.operation == "remove":
		next.phase = phaseRemoved
	}
	if a.lost {
		return true, next
	}
	// The submitter never received the job's ID, so learn it from this answer.
	if s.jobID == "" && a.jobID != "" {
		next.jobID, right.jobID = a.jobID, a.jobID
	}
	right.hasEnded = right.errorCode == "" && next.phase == phaseCancelled
	if right.errorCode != "" || r.operation == "remove" {
		right.jobID = ""
	}
	return a == right, next
}

// historyClient is a client that knows two coordinators.
type historyClient struct {
	number           int
	clientsByAddress map[string]pb.JobServiceClient
	addresses        []string // the coordinators' addresses; the next call goes to the first
	history          *callHistory
}

// callHistory records the requests and answers of all callers, and the job IDs that the callers have learned.
type callHistory struct {
	began     time.Time
	responded chan struct{} // gets one value per answer

	mu          sync.Mutex
	operations  []porcupine.Operation
	jobIDsByKey map[string]string // job IDs by key
}

func (h *callHistory) now() int64 { return int64(time.Since(h.began)) }

func (h *callHistory) add(o porcupine.Operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if a := o.Output.(jobResponse); a.jobID != "" {
		h.jobIDsByKey[o.Input.(jobRequest).key] = a.jobID
	}
	h.operations = append(h.operations, o)
}

// requestsPerKey is the approximate number of requests per key.
const requestsPerKey = 30

// randomRequest chooses the next request at random. It prefers the newest keys.
func (h *callHistory) randomRequest() jobRequest {
	h.mu.Lock()
	defer h.mu.Unlock()
	newest := len(h.operations) / requestsPerKey
	r := jobRequest{operation: "submit", key: fmt.Sprintf("key-%d", max(0, newest-rand.IntN(3)))}
	if r.jobID = h.jobIDsByKey[r.key]; r.jobID != "" {
		r.operation = []string{"submit", "get", "get", "get", "cancel", "remove"}[rand.IntN(6)]
	}
	return r
}

// responseTimeout is how long a caller waits before it counts an answer as lost.
const responseTimeout = time.Second

// sendUntilDone sends one request at a time until ctx ends.
func (v *historyClient) sendUntilDone(ctx context.Context) {
	for ctx.Err() == nil {
		o := porcupine.Operation{ClientId: v.number, Input: v.history.randomRequest(), Call: v.history.now()}
		a, standsBy := v.send(ctx, o.Input.(jobRequest))
		if standsBy || a.lost && o.Input.(jobRequest).operation == "get" {
			// Don't record the call, because it had no effect.
			continue
		}
		o.Output, o.Return = a, v.history.now()
		if a.lost {
			o.Return = math.MaxInt64
		}
		v.history.add(o)
		select {
		case v.history.responded <- struct{}{}:
		case <-ctx.Done():
		}
	}
}

// send sends a request to one coordinator. If that coordinator doesn't answer or is a standby, the next request
// goes to the other coordinator.
func (v *historyClient) send(ctx context.Context, r jobRequest) (a jobResponse, standsBy bool) {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	job, err := v.call(ctx, v.clientsByAddress[v.addresses[0]], r)
	if err == nil {
		return jobResponse{jobID: job.GetId(), hasEnded: api.Ended(job.GetState())}, false
	}
	switch code := api.CodeOf(err); code {
	case api.NotLeader:
		v.switchCoordinator()
		return a, true
	case api.Unavailable, api.Timeout, api.Cancelled:
		v.switchCoordinator()
		return jobResponse{lost: true}, false
	default:
		return jobResponse{errorCode: code.String()}, false
	}
}

func (v *historyClient) switchCoordinator() {
	v.addresses[0], v.addresses[1] = v.addresses[1], v.addresses[0]
}

func (v *historyClient) call(ctx context.Context, at pb.JobServiceClient, r jobRequest) (*pb.Job, error) {
	// Wait for the connection, because a killed coordinator is restarted.
	wait := grpc.WaitForReady(true)
	switch r.operation {
	case "submit":
		spec := &pb.JobSpec{
			Source: &pb.Source{Records: []string{"a"}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "same"}}},
		}
		// Use a request ID. With a key, the submission would also retry a cancelled job, and so
		// perform two operations in one call.
		response, err := at.SubmitJob(ctx, &pb.SubmitJobRequest{Spec: spec, RequestId: r.key}, wait)
		return response.GetJob(), err
	case "get":
		response, err := at.GetJob(ctx, &pb.GetJobRequest{Id: r.jobID}, wait)
		return response.GetJob(), err
	case "cancel":
		response, err := at.CancelJob(ctx, &pb.CancelJobRequest{Id: r.jobID}, wait)
		return response.GetJob(), err
	}
	_, err := at.RemoveJob(ctx, &pb.RemoveJobRequest{Id: r.jobID}, wait)
	return nil, err
}

// TestFailover_JobCallsAreLinearizable kills the leader again and again.
func TestFailover_JobCallsAreLinearizable(t *testing.T) {
	const callers, answersEach = 6, 300
	p := newFailoverCluster(t, 0)
	book := &callHistory{began: time.Now(), responded: make(chan struct{}), jobIDsByKey: map[string]string{}}
	ctx, cancel := context.WithCancel(context.Background())
	var visiting sync.WaitGroup
	for i := range callers {
		v := &historyClient{number: i, clientsByAddress: map[string]pb.JobServiceClient{}, history: book}
		for _, coordinator := range []*process{p.coordinator, p.standby} {
			address := coordinator.startupFields["listen"]
			conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			v.clientsByAddress[address], v.addresses = pb.NewJobServiceClient(conn), append(v.addresses, address)
		}
		visiting.Go(func() { v.sendUntilDone(ctx) })
	}
	answers := func() {
		for range answersEach {
			select {
			case <-book.responded:
			case <-time.After(defaultWaitTimeout):
				t.Errorf("no answers:\n%s", p.logs())
				return
			}
		}
	}
	for range *killRounds {
		answers()
		dead := p.coordinator
		dead.kill()
		p.awaitTakeover()
		answers()
		p.standby = p.restartAsStandby(dead)
	}
	answers()
	cancel()
	visiting.Wait()
	if result, _ := porcupine.CheckOperationsVerbose(sequentialModel, book.operations, defaultWaitTimeout); result != porcupine.Ok {
		t.Errorf("%d answers can't be of one coordinator: %s", len(book.operations), result)
	}
}
