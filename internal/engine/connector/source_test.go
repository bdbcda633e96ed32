package connector

import (
	"context"
	"iter"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// rulesReceived returns the rules that each function of a connector receives. The connector checks no permission.
func rulesReceived(t *testing.T, rules *netpolicy.Rules) map[string]*netpolicy.Rules {
	got := map[string]*netpolicy.Rules{}
	defer func(before []*Connector) { registry = before }(registry)
	registry = []*Connector{{
		OpenSource: func(_ context.Context, e Env, _ *pb.Source) (Source, error) {
			got["Open"] = e.Network
			return struct{ Source }{}, nil
		},
		ReadRecords: func(_ context.Context, e Env, _ source.ReadRequest) processor.Records {
			got["Read"] = e.Network
			return nil
		},
		FetchMessages: func(_ context.Context, e Env, _ source.ReadRequest) iter.Seq2[processor.FetchedMessages, error] {
			got["Fetch"] = e.Network
			return nil
		},
		NewSink: func(e Env, _ *workpb.JobContext) sink.Sink {
			got["Sink"] = e.Network
			return nil
		},
	}}
	env := Env{Network: rules}
	_, _, err := env.OpenSource(t.Context(), &pb.Source{})
	must.OK(t, err)
	options := env.WithSplitReaders(&pb.Source{}, source.Options{})
	options.ReadRecords(t.Context(), source.ReadRequest{})
	options.FetchMessages(t.Context(), source.ReadRequest{})
	env.NewSink(&workpb.JobContext{})
	return got
}

func TestNetworkRules_SourceNeedsReadPermission(t *testing.T) {
	worker, err := netpolicy.ParseRules([]string{"write:1", "read:1?read=true", "*"})
	must.OK(t, err)
	for _, c := range []struct {
		rules   *netpolicy.Rules
		service netpolicy.Service
		address string
		mayRead bool
	}{
		{worker, "NEW", "write:1", false},
		{worker, "NEW", "unnamed:1", false},
		{worker, "NEW", "read:1", true},
		{nil, "NEW", "write:1", true},
		{worker, netpolicy.Postgres, "write:1", false},
		{worker, netpolicy.Kafka, "write:1", true},
		{worker, netpolicy.SchemaRegistry, "write:1", true},
		{worker, netpolicy.Iceberg, "write:1", true},
		{worker, netpolicy.OAuth, "write:1", true},
	} {
		for function, rules := range rulesReceived(t, c.rules) {
			_, err := rules.Authorize(c.service, c.address)
			allowed := c.mayRead || function == "Sink"
			if allowed != (err == nil) || err != nil && !strings.Contains(err.Error(), "?read=true") {
				t.Errorf("%s of %s at %s: got %v, want allowed=%v", function, c.service, c.address, err, allowed)
			}
		}
	}
}
