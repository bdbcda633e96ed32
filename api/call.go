package api

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
)

// CallResult is the outcome of one item of a [Call].
type CallResult[O any] struct {
	// Value is the function's only or first value for the item. It is zero if there is none.
	Value O
	// Values are all values for the item. A Python function returns one, whereas a Go function may emit any number.
	Values []O
	// Err is nil, or an *Error with the code Failed. Its Failure.Detail has the traceback or the stack, if there is one.
	Err error
}

// CallOption is an option of [Call].
type CallOption func(*pb.CallRequest)

// WithWorkerLabels restricts a call to the workers that have all the given labels.
func WithWorkerLabels(labels map[string]string) CallOption {
	return func(r *pb.CallRequest) { r.WorkerLabels = labels }
}

// Call passes items to a function that workers offer by name, and returns a result for each item, in order. The cluster
// merges concurrent calls into batches, so a service can simply call it for each request.
//
// A string is sent as text, a []byte as it is, and any other type as JSON. The same holds for the type O of the values.
// If O is or contains an interface, a JSON number becomes a json.Number, so that it isn't rounded.
//
// An item fails alone, with its own Err, if the function fails for it, if the item or its values exceed 3 MiB, or if a
// conversion would change a value, as for invalid UTF-8 in JSON, a null in a number or a list in an array of another
// length. Call itself returns an error only if there are no results, for example with the code NotFound if no worker
// offers the function.
//
// Call waits through a failover, an outage or an overload until ctx ends, so give ctx a deadline. However, it fails at
// once if no coordinator has ever answered the client. A list of more than 1,000 items or 3 MiB is sent in several
// requests, one after the other. An item can run more than once: after a failure, and if the values of its request exceed
// 3 MiB together, because Call then repeats the items whose values didn't fit.
func Call[I, O any](ctx context.Context, c *Client, function string, items []I, options ...CallOption) ([]CallResult[O], error) {
	call := &functionCall[O]{client: c, function: function, options: options, results: make([]CallResult[O], len(items))}
	ctx = WithRetryTimeout(ctx, RetryForever)

	var part callPart
	for i := range items {
		data, encoding, err := encodeItem(&items[i])
		if err != nil {
			call.results[i].Err = newItemError("cannot encode the item for the function %s: %v", function, err)
			continue
		}
		if len(data) > callspec.MaxBytes {
			call.results[i].Err = newItemError("the item has %d bytes, but a call takes at most %d MiB; pass a reference to the data, or use a job",
				len(data), callspec.MaxBytes>>20)
			continue
		}

		isFull := len(part.items) == callspec.MaxItems || part.bytes+len(data) > callspec.MaxBytes
		if isFull || encoding != part.encoding {
			if err := call.send(ctx, part); err != nil {
				return nil, err
			}
			part = callPart{encoding: encoding}
		}
		part.add(i, data)
	}
	if err := call.send(ctx, part); err != nil {
		return nil, err
	}
	return call.results, nil
}

// functionCall collects the results of one Call.
type functionCall[O any] struct {
	client   *Client
	function string
	options  []CallOption
	results  []CallResult[O]
}

// callPart has the items of one request.
type callPart struct {
	encoding pb.ValueEncoding
	items    [][]byte
	indexes  []int // each item's position in the caller's list
	bytes    int
}

func (p *callPart) add(index int, data []byte) {
	p.items = append(p.items, data)
	p.indexes = append(p.indexes, index)
	p.bytes += len(data)
}

// send makes one request, and stores its results. It repeats the items whose values were crowded out by the others.
func (c *functionCall[O]) send(ctx context.Context, part callPart) error {
	if len(part.items) == 0 {
		return nil
	}
	request := &pb.CallRequest{Function: c.function, Items: part.items, Encoding: part.encoding}
	for _, option := range c.options {
		option(request)
	}

	response, err := c.client.jobService.Call(ctx, request)
	if err != nil {
		return AsError(err)
	}
	if got := len(response.GetOutcomes()); got != len(part.items) {
		return errorf(Internal, "the coordinator has returned %d outcomes for %d items", got, len(part.items))
	}

	var crowdedOut []int
	for i, outcome := range response.GetOutcomes() {
		if len(part.items) > 1 && outcome.GetIsCrowdedOut() {
			crowdedOut = append(crowdedOut, i)
			continue
		}
		c.results[part.indexes[i]] = c.decodeOutcome(outcome)
	}

	// The number of outcomes that have fitted is the best guess at how many will fit again. It is lower than the size of
	// this request, so the repetition ends.
	for positions := range slices.Chunk(crowdedOut, max(len(part.items)-len(crowdedOut), 1)) {
		again := callPart{encoding: part.encoding}
		for _, i := range positions {
			again.add(part.indexes[i], part.items[i])
		}
		if err := c.send(ctx, again); err != nil {
			return err
		}
	}
	return nil
}

func (c *functionCall[O]) decodeOutcome(outcome *pb.CallOutcome) CallResult[O] {
	if failure := outcome.GetFailure(); failure != nil {
		return CallResult[O]{Err: &Error{Code: Failed, Message: failure.GetMessage(), Failure: failure, Answered: true}}
	}
	if len(outcome.GetValues()) == 0 {
		return CallResult[O]{}
	}

	values := make([]O, len(outcome.GetValues()))
	for i, data := range outcome.GetValues() {
		if err := decodeValue(data, outcome.GetEncoding(), &values[i]); err != nil {
			return CallResult[O]{Err: newItemError("cannot decode the value of the function %s as %v: %v", c.function, reflect.TypeFor[O](), err)}
		}
	}
	return CallResult[O]{Value: values[0], Values: values}
}

// newItemError returns the error for an item that has failed in the client.
func newItemError(format string, args ...any) *Error {
	message := fmt.Sprintf(format, args...)
	return &Error{Code: Failed, Message: message, Failure: &pb.Failure{Message: message, ExitStatus: -1}}
}
