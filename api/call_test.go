package api_test

import (
	"context"
	"encoding/json"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/must"
)

// echoService returns each item as its value, in the same encoding.
type echoService struct {
	pb.UnimplementedJobServiceServer
	mu       sync.Mutex
	refusals []error // the responses to the first requests
	requests []*pb.CallRequest
}

func (s *echoService) Call(_ context.Context, request *pb.CallRequest) (*pb.CallResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.requests = append(s.requests, request)
	if len(s.requests) <= len(s.refusals) {
		return nil, s.refusals[len(s.requests)-1]
	}
	response := &pb.CallResponse{}
	for _, item := range request.GetItems() {
		response.Outcomes = append(response.Outcomes, &pb.CallOutcome{Values: [][]byte{item}, Encoding: request.GetEncoding()})
	}
	return response, nil
}

func dialEchoService(t *testing.T, refusals ...error) (*api.Client, *echoService) {
	service := &echoService{refusals: refusals}
	listener, server := must.Get(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	pb.RegisterJobServiceServer(server, service)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client := must.Get(api.Dial(listener.Addr().String()))
	t.Cleanup(func() { client.Close() })
	return client, service
}

func wantEcho[I, O any](t *testing.T, client *api.Client, item I, want O) {
	t.Helper()
	got := must.Get(api.Call[I, O](t.Context(), client, "echo", []I{item}))[0]
	if !reflect.DeepEqual(got, api.CallResult[O]{Value: want, Values: []O{want}}) {
		t.Errorf("%#v: got %#v, want %#v", item, got, want)
	}
}

func wantItemError[O, I any](t *testing.T, client *api.Client, item I, want string) {
	t.Helper()
	got := must.Get(api.Call[I, O](t.Context(), client, "echo", []I{item}))[0]
	if api.CodeOf(got.Err) != api.Failed || !strings.Contains(api.AsError(got.Err).Failure.GetMessage(), want) || got.Values != nil {
		t.Errorf("%#v: got %+v, want the failure %q", item, got, want)
	}
}

func TestCall_NeverChangesValues(t *testing.T) {
	type jpeg []byte
	type point struct{ X float64 }
	client, _ := dialEchoService(t)
	wantEcho(t, client, "a\n\xff", "a\n\xff")
	wantEcho(t, client, jpeg("\x00\xff"), []byte("\x00\xff"))
	wantEcho(t, client, any([]byte("\xff")), any([]byte("\xff")))
	wantEcho(t, client, "123", any("123"))
	wantEcho(t, client, "123", json.RawMessage(`"123"`))
	wantEcho(t, client, json.RawMessage(`"a\n"`), "a\n")
	wantEcho(t, client, json.Number("123"), 123)
	wantEcho(t, client, 1<<53+1, any(json.Number("9007199254740993")))
	wantEcho(t, client, map[string]int{"x": 1}, point{1})
	wantEcho(t, client, map[string][]int{"a": {1, 2}}, map[string][2]int{"a": {1, 2}})
	wantEcho(t, client, any(nil), (*point)(nil))

	wantItemError[any](t, client, []string{"\xff"}, "not valid UTF-8")
	wantItemError[any](t, client, func() {}, "cannot encode")
	wantItemError[[]string](t, client, []byte("[\"\xff\"]"), "binary data")
	wantItemError[int](t, client, "123", "cannot decode")
	wantItemError[int](t, client, []byte("1 2"), "more than one")
	wantItemError[string](t, client, 123, "expected a string")
	wantItemError[[2]float32](t, client, []int{1, 2, 3}, "has 3 elements")
	wantItemError[[]*struct{ V [2]int }](t, client, json.RawMessage(`[null,{"v":[1]}]`), "has 1 elements")
	wantItemError[float64](t, client, any(nil), "is null")
	wantItemError[[]point](t, client, json.RawMessage(`[{"x":null}]`), "[0].x is null")
}

func TestCall_SplitsLongLists(t *testing.T) {
	client, service := dialEchoService(t)
	large := strings.Repeat("x", 2<<20)
	items := append(slices.Repeat([]string{"a"}, callspec.MaxItems+1), large, large+large, large+"y", "z")
	results := must.Get(api.Call[string, string](t.Context(), client, "echo", items, api.WithWorkerLabels(map[string]string{"gpu": "a10"})))
	for i, result := range results {
		if isTooLarge := len(items[i]) > callspec.MaxBytes; isTooLarge != (result.Err != nil) || !isTooLarge && result.Value != items[i] {
			t.Errorf("item %d: got %d bytes and the error %v", i, len(result.Value), result.Err)
		}
	}

	var sizes []int
	for _, request := range service.requests {
		sizes = append(sizes, len(request.GetItems()))
		if request.GetWorkerLabels()["gpu"] != "a10" {
			t.Errorf("a request has the labels %v", request.GetWorkerLabels())
		}
	}
	if want := []int{callspec.MaxItems, 2, 2}; !slices.Equal(sizes, want) || len(results) != len(items) {
		t.Errorf("got %d results from requests of %v items, want requests of %v", len(results), sizes, want)
	}
}

func TestCall_RepeatsUntilContextEnds(t *testing.T) {
	client, _ := dialEchoService(t, rpc.TryAgainErrorf("busy"), rpc.Errorf(api.Unavailable, "stepping down"), rpc.Errorf(api.NotLeader, "standby"))
	if _, err := api.Call[int, int](api.WithRetryTimeout(t.Context(), 0), client, "echo", []int{1}); err != nil {
		t.Errorf("after temporary errors: %v", err)
	}

	client, _ = dialEchoService(t, slices.Repeat([]error{rpc.TryAgainErrorf("busy")}, 1000)...)
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := api.Call[int, int](ctx, client, "echo", []int{1}); err == nil || ctx.Err() == nil {
		t.Errorf("under lasting overload: got %v while the context's error is %v", err, ctx.Err())
	}

	client, _ = dialEchoService(t, rpc.Errorf(api.NotFound, "no such function"))
	if _, err := api.Call[int, int](t.Context(), client, "echo", []int{1}); api.CodeOf(err) != api.NotFound {
		t.Errorf("for an unknown function: %v", err)
	}
}

func TestCall_FailsIfNoCoordinatorHasEverAnswered(t *testing.T) {
	listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	must.Do(listener.Close())
	client := must.Get(api.Dial(listener.Addr().String()))
	defer client.Close()
	if _, err := api.Call[int, int](t.Context(), client, "echo", []int{1}); api.CodeOf(err) != api.Unavailable {
		t.Errorf("got %v, want the code Unavailable", err)
	}
}
