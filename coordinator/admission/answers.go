package admission

import (
	"context"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/rawproto"
)

// outbound is the memory reserved for a call's answer. A client may read the answer late or never, so the memory
// stays reserved until the last byte is written or the connection ends.
type outbound struct {
	gate   *Gate
	caller string
	has    int64
}

type outboundKey struct{}

// Reserve reserves memory for a call's answer before the answer is built. Use it at most once per call. If no
// memory is free after maxWait, it returns an *api.Error with code Full.
func Reserve(ctx context.Context, bytes int) error {
	out, ok := ctx.Value(outboundKey{}).(*outbound)
	if !ok {
		return nil
	}
	return out.take(ctx, int64(bytes))
}

func (o *outbound) take(ctx context.Context, bytes int64) error {
	if err := o.gate.messages.Take(ctx, o.caller, bytes); err != nil {
		return api.AsError(err)
	}
	o.has = bytes
	return nil
}

// send reserves memory for a large answer. It returns the answer in a wrapper that releases the memory once the
// answer is written.
func (o *outbound) send(ctx context.Context, answer any) (any, error) {
	m, ok := answer.(proto.Message)
	if size := proto.Size(m); o.has == 0 && size > smallMessage {
		if err := o.take(ctx, int64(size)); err != nil {
			return nil, err
		}
	}
	if !ok || o.has == 0 {
		return answer, nil
	}
	give := sync.OnceFunc(func() { o.gate.messages.Give(o.caller, o.has) })
	data, err := proto.Marshal(m)
	if err != nil {
		give()
		return nil, err
	}
	stop := context.AfterFunc(ctx.Value(connKey{}).(*connection).ctx, give)
	return &rawproto.Tracked{Data: data, Written: func() { stop(); give() }}, nil
}
