package python

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a bundle of calls in a deployed function. Normally that takes one request, a frameBundle. If the items
// are slow, the process responds after requestCallWindow, and the remaining items wait for another turn. If a function
// over batches raises an exception, the bundle is halved.
//
// Nothing is retried here. If the process ends, the items go back to the leader, which isolates those that are marked as
// lost. That also narrows a timeout down to one item of a batch.

const (
	// asyncBundlesPerProcess is how many bundles run at once in a process of an async function.
	asyncBundlesPerProcess = 64
	// entryHeaderBytes is the size of the encoding and the length that precede each item and outcome.
	entryHeaderBytes = 5
	// failedEntry takes the place of the encoding in the outcome of an item that has failed.
	failedEntry = 255
)

// CallTraits describes the bundles that the function accepts. An async function of single items takes one item in each
// bundle, so that no outcome waits for another item.
func (f *DeployedFunction) CallTraits() processor.CallTraits {
	traits := processor.CallTraits{Concurrency: f.Processes, MaxItems: callspec.MaxItems, TakesBatches: f.CallSize > 0}
	if f.signature.isAsync {
		traits.Concurrency *= asyncBundlesPerProcess
		traits.MaxItems = 1
	}
	if traits.TakesBatches {
		traits.MaxItems = f.CallSize
	}
	return traits
}

// bundleRun is the state of one call of RunBundle.
type bundleRun struct {
	*DeployedFunction
	processor.CallBundle
	ctx context.Context
}

// RunBundle calls the function for a bundle's items, and reports an outcome for each.
func (f *DeployedFunction) RunBundle(ctx context.Context, bundle processor.CallBundle) {
	r := bundleRun{f, bundle, ctx}
	for items := range slices.Chunk(r.convertItems(), f.CallTraits().MaxItems) {
		processor.RunHalving(items, r.runItems, r.reportFailure)
	}
}

// convertItems returns the items in the encoding that the function's hint asks for. It reports those that don't fit.
func (r *bundleRun) convertItems() []*workpb.CallItem {
	want := r.signature.itemEncoding
	if want == pb.ValueEncoding_VALUE_ENCODING_UNSPECIFIED {
		return r.Items
	}

	items := make([]*workpb.CallItem, 0, len(r.Items))
	for _, item := range r.Items {
		if item.Encoding != want {
			data, err := callspec.Convert(item.Data, item.Encoding, want)
			if err != nil {
				r.reportFailure(item, err)
				continue
			}
			item = &workpb.CallItem{Id: item.Id, Data: data, Encoding: want}
		}
		items = append(items, item)
	}
	return items
}

// runItems sends requests until all items have an outcome. If a function over batches fails for the items together, it
// returns that failure instead, and reports nothing.
func (r *bundleRun) runItems(items []*workpb.CallItem) error {
	for len(items) > 0 {
		t, err := r.awaitTurn(r.ctx, callQueue, r.IsIsolated)
		if err != nil {
			r.reportUnavailable(items, err)
			return nil
		}

		// RunHalving would pass a cancelled item again, so a batch with such an item starts over without it.
		if live := r.dropCancelled(items); len(live) < len(items) {
			t.end()
			processor.RunHalving(live, r.runItems, r.reportFailure)
			return nil
		}

		resp := t.openRequest(r.attempt)
		// Ignore the error: only a broken pipe can cause it, and the response reports the end of the process.
		_ = t.load.writeFrames(func(to io.Writer) error { return writeBundleFrame(to, resp.requestID, items) })
		select {
		case <-resp.done:
		case <-r.ctx.Done():
			t.load.leaveRequest(resp)
			r.reportUnfinished(items, nil, nil)
			return nil
		}

		items, err = r.handleResponse(t, resp, items)
		if err != nil {
			return err
		}
	}
	return nil
}

// dropCancelled reports the cancelled items, and returns the others.
func (r *bundleRun) dropCancelled(items []*workpb.CallItem) []*workpb.CallItem {
	live := make([]*workpb.CallItem, 0, len(items))
	for _, item := range items {
		if r.IsCancelled(item.Id) {
			r.Report(&workpb.ItemOutcome{Id: item.Id})
		} else {
			live = append(live, item)
		}
	}
	return live
}

func writeBundleFrame(to io.Writer, request uint32, items []*workpb.CallItem) error {
	headers := make([]byte, 0, len(items)*entryHeaderBytes)
	parts := make([][]byte, 0, 2*len(items))
	for _, item := range items {
		headers = binary.LittleEndian.AppendUint32(append(headers, byte(item.Encoding)), uint32(len(item.Data)))
		parts = append(parts, headers[len(headers)-entryHeaderBytes:], item.Data)
	}
	return writeFrame(to, frameBundle, request, parts...)
}

// handleResponse reports the outcomes of a request, and returns the items that the process has left for the next one.
func (r *bundleRun) handleResponse(t *turn, resp *callResponse, items []*workpb.CallItem) (rest []*workpb.CallItem, err error) {
	defer resp.results.close()
	switch failure := resp.failure; {
	case failure == nil:
	case failure.kind == failureCrash:
		r.reportCrash(t, resp, items)
		return nil, nil
	default:
		return nil, t.toError(failure)
	}

	outcomes := make([]*workpb.ItemOutcome, 0, len(items))
	err = resp.results.forEachValidChunk(func(chunk []byte) error {
		for len(chunk) > 0 {
			if len(chunk) < entryHeaderBytes || len(outcomes) == len(items) {
				return errInvalidResponse
			}
			end := entryHeaderBytes + int(binary.LittleEndian.Uint32(chunk[1:]))
			if end > len(chunk) {
				return errInvalidResponse
			}
			outcomes = append(outcomes, r.parseOutcome(t, items[len(outcomes)], chunk[0], chunk[entryHeaderBytes:end]))
			chunk = chunk[end:]
		}
		return nil
	})
	if err == nil && len(outcomes) == 0 {
		err = errInvalidResponse
	}
	if err != nil {
		r.reportUnfinished(items, items, err)
		return nil, nil
	}

	rest = items[len(outcomes):]
	r.Report(outcomes...)
	return rest, nil
}

var errInvalidResponse = errors.New("its process sent an invalid response")

func (r *bundleRun) parseOutcome(t *turn, item *workpb.CallItem, encoding byte, data []byte) *workpb.ItemOutcome {
	if encoding != failedEntry {
		return &workpb.ItemOutcome{Id: item.Id, Outcome: &pb.CallOutcome{Values: [][]byte{data}, Encoding: pb.ValueEncoding(encoding)}}
	}
	if failure := t.load.parseFailure(data); failure != nil {
		return r.newFailedOutcome(item, t.toError(failure))
	}
	return r.newFailedOutcome(item, errInvalidResponse)
}

// reportCrash reports the items of a request whose process has ended. Only the items that were running can be the cause.
// The values of the request's earlier items are gone, so the leader sends these again, like the later ones.
func (r *bundleRun) reportCrash(t *turn, resp *callResponse, items []*workpb.CallItem) {
	var running []*workpb.CallItem
	switch {
	case !t.hasStarted(resp):
	case r.CallSize > 0:
		running = items
	default:
		running = items[t.load.currentRecordIndex(len(items)):][:1]
	}

	err := t.toError(resp.failure)
	wasAlone := len(running) == 1 && (t.isExclusive || !t.load.overlappedOtherRequests(resp))
	if t.hasTimedOut.Load() && wasAlone {
		r.reportFailure(running[0], err)
		items = slices.DeleteFunc(slices.Clone(items), func(item *workpb.CallItem) bool { return item == running[0] })
	}
	r.reportUnfinished(items, running, err)
}

// reportUnfinished returns items to the leader. Those in lost are marked as lost for the given reason.
func (r *bundleRun) reportUnfinished(items, lost []*workpb.CallItem, reason error) {
	for _, item := range items {
		outcome := &workpb.ItemOutcome{Id: item.Id}
		if r.ctx.Err() == nil && slices.Contains(lost, item) {
			outcome = r.newFailedOutcome(item, reason)
			outcome.IsLost = true
		}
		r.Report(outcome)
	}
}

// reportUnavailable returns items for which there is no process, so that the leader can try another worker.
func (r *bundleRun) reportUnavailable(items []*workpb.CallItem, reason error) {
	if r.ctx.Err() != nil || errors.Is(reason, errStillLoading) {
		r.reportUnfinished(items, nil, nil)
		return
	}
	for _, item := range items {
		outcome := r.newFailedOutcome(item, reason)
		outcome.IsUnavailable = true
		r.Report(outcome)
	}
}

func (r *bundleRun) reportFailure(item *workpb.CallItem, err error) {
	r.Report(r.newFailedOutcome(item, err))
}

// callError is a failed call of a deployed function.
type callError struct{ reason, traceback string }

func (e *callError) Error() string { return e.reason }

func (t *turn) toError(f *callFailure) error {
	return &callError{reason: t.describeFailure(f), traceback: f.traceback}
}

func (r *bundleRun) newFailedOutcome(item *workpb.CallItem, err error) *workpb.ItemOutcome {
	failure := &pb.Failure{Message: "the function " + r.Name + " failed: " + err.Error(), ExitStatus: -1}
	if failed, ok := errors.AsType[*callError](err); ok {
		failure.Detail = protocol.TruncateToTail(failed.traceback, protocol.MaxFailureDetailBytes)
	}
	return &workpb.ItemOutcome{Id: item.Id, Outcome: &pb.CallOutcome{Failure: failure}}
}
