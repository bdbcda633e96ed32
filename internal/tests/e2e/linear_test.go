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

// request is a client's call. It names the job by its key, or by its ID once that is known.
type request struct {
	do  string // submit, get, cancel or remove
	key string
	job string
}

// answer is the response to a request.
type answer struct {
	lost    bool // no response came; the call may have taken effect, or may do so later
	job     string
	over    bool   // the job has ended
	refused string // why the request was refused
}

// keyed is the model's state for the job with one key. There is no worker, so a job ends only when it is
// cancelled.
type keyed struct {
	phase phase
	job   string // empty until a client has received the ID
}

type phase int

const (
	free phase = iota // the key is unused
	waits
	cancelled
	removed
)

// oneCoordinator is the model: a coordinator that handles one request at a time.
var oneCoordinator = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, o := range history {
			key := o.Input.(request).key
			byKey[key] = append(byKey[key], o)
		}
		var parts [][]porcupine.Operation
		for _, part := range byKey {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return keyed{} },
	Step: func(state, input, output any) (bool, any) {
		return state.(keyed).step(input.(request), output.(answer))
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v: %+v", input, output) },
	DescribeState:     func(state any) string { return fmt.Sprintf("%+v", state) },
}

// step reports whether the model allows an answer, and returns the next state.
func (s keyed) step(r request, a answer) (bool, keyed) {
	right, next := answer{job: s.job}, s
	switch {
	case r.do == "submit" && s.phase == free:
		next = keyed{waits, a.job}
		right.job = a.job
	case r.do == "submit" && s.phase == removed:
		right.refused = api.Conflict.String()
	case s.phase == removed, s.phase == free:
		right.refused = api.NotFound.String()
	case r.do == "cancel":
		next.phase = cancelled
	case r.do == "remove" && s.phase == waits:
		right.refused = api.Conflict.String()
	case r.do == "remove":
		next.phase = removed
	}
	if a.lost {
		return true, next
	}
	// The submitter never received the job's ID, so learn it from this answer.
	if s.job == "" && a.job != "" {
		next.job, right.job = a.job, a.job
	}
	right.over = right.refused == "" && next.phase == cancelled
	if right.refused != "" || r.do == "remove" {
		right.job = ""
	}
	return a == right, next
}

// caller is a client that knows two coordinators.
type caller struct {
	number int
	at     map[string]pb.JobServiceClient
	where  []string // the coordinators' addresses; the next call goes to the first
	book   *history
}

// history records the requests and answers of all callers, and the job IDs that the callers have learned.
type history struct {
	began time.Time
	heard chan struct{} // gets one value per answer

	mu   sync.Mutex
	list []porcupine.Operation
	jobs map[string]string // job IDs by key
}

func (h *history) now() int64 { return int64(time.Since(h.began)) }

func (h *history) add(o porcupine.Operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if a := o.Output.(answer); a.job != "" {
		h.jobs[o.Input.(request).key] = a.job
	}
	h.list = append(h.list, o)
}

// perKey is the approximate number of requests per key.
const perKey = 30

// draw chooses the next request at random. It prefers the newest keys.
func (h *history) draw() request {
	h.mu.Lock()
	defer h.mu.Unlock()
	newest := len(h.list) / perKey
	r := request{do: "submit", key: fmt.Sprintf("key-%d", max(0, newest-rand.IntN(3)))}
	if r.job = h.jobs[r.key]; r.job != "" {
		r.do = []string{"submit", "get", "get", "get", "cancel", "remove"}[rand.IntN(6)]
	}
	return r
}

// answerWithin is how long a caller waits before it counts an answer as lost.
const answerWithin = time.Second

// visit sends one request at a time until ctx ends.
func (v *caller) visit(ctx context.Context) {
	for ctx.Err() == nil {
		o := porcupine.Operation{ClientId: v.number, Input: v.book.draw(), Call: v.book.now()}
		a, standsBy := v.ask(ctx, o.Input.(request))
		if standsBy || a.lost && o.Input.(request).do == "get" {
			// Don't record the call, because it had no effect.
			continue
		}
		o.Output, o.Return = a, v.book.now()
		if a.lost {
			o.Return = math.MaxInt64
		}
		v.book.add(o)
		select {
		case v.book.heard <- struct{}{}:
		case <-ctx.Done():
		}
	}
}

// ask sends a request to one coordinator. If that coordinator doesn't answer or is a standby, the next request
// goes to the other coordinator.
func (v *caller) ask(ctx context.Context, r request) (a answer, standsBy bool) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	job, err := v.call(ctx, v.at[v.where[0]], r)
	if err == nil {
		return answer{job: job.GetId(), over: api.Ended(job.GetState())}, false
	}
	switch code := api.CodeOf(err); code {
	case api.NotLeader:
		v.turn()
		return a, true
	case api.Unavailable, api.Timeout, api.Cancelled:
		v.turn()
		return answer{lost: true}, false
	default:
		return answer{refused: code.String()}, false
	}
}

func (v *caller) turn() { v.where[0], v.where[1] = v.where[1], v.where[0] }

func (v *caller) call(ctx context.Context, at pb.JobServiceClient, r request) (*pb.Job, error) {
	// Wait for the connection, because a killed coordinator is restarted.
	wait := grpc.WaitForReady(true)
	switch r.do {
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
		response, err := at.GetJob(ctx, &pb.GetJobRequest{Id: r.job}, wait)
		return response.GetJob(), err
	case "cancel":
		response, err := at.CancelJob(ctx, &pb.CancelJobRequest{Id: r.job}, wait)
		return response.GetJob(), err
	}
	_, err := at.RemoveJob(ctx, &pb.RemoveJobRequest{Id: r.job}, wait)
	return nil, err
}

// TestLinearizable kills the leader again and again.
func TestLinearizable(t *testing.T) {
	const callers, answersEach = 6, 300
	p := newPair(t, 0)
	book := &history{began: time.Now(), heard: make(chan struct{}), jobs: map[string]string{}}
	ctx, cancel := context.WithCancel(context.Background())
	var visiting sync.WaitGroup
	for i := range callers {
		v := &caller{number: i, at: map[string]pb.JobServiceClient{}, book: book}
		for _, coordinator := range []*process{p.coordinator, p.standby} {
			address := coordinator.printed["listen"]
			conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			v.at[address], v.where = pb.NewJobServiceClient(conn), append(v.where, address)
		}
		visiting.Go(func() { v.visit(ctx) })
	}
	answers := func() {
		for range answersEach {
			select {
			case <-book.heard:
			case <-time.After(patience):
				t.Errorf("no answers:\n%s", p.logs())
				return
			}
		}
	}
	for range *rounds {
		answers()
		dead := p.coordinator
		dead.kill()
		p.succeeds()
		answers()
		p.standby = p.returns(dead)
	}
	answers()
	cancel()
	visiting.Wait()
	if result, _ := porcupine.CheckOperationsVerbose(oneCoordinator, book.list, patience); result != porcupine.Ok {
		t.Errorf("%d answers can't be of one coordinator: %s", len(book.list), result)
	}
}
