package connector

import (
	"context"
	"iter"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// rulesReceived returns the rules that each function of a connector receives. The connector checks no permission.
func rulesReceived(t *testing.T, rules *network.Rules) map[string]*network.Rules {
	got := map[string]*network.Rules{}
	defer func(before []*Connector) { registered = before }(registered)
	registered = []*Connector{{
		Open: func(_ context.Context, e Env, _ *pb.Source) (Source, error) {
			got["Open"] = e.Network
			return struct{ Source }{}, nil
		},
		Read: func(_ context.Context, e Env, _ source.Reading) processor.Records {
			got["Read"] = e.Network
			return nil
		},
		Fetch: func(_ context.Context, e Env, _ source.Reading) iter.Seq2[processor.Fetched, error] {
			got["Fetch"] = e.Network
			return nil
		},
		Sink: func(e Env, _ *workpb.JobContext) sink.Sink {
			got["Sink"] = e.Network
			return nil
		},
	}}
	env := Env{Network: rules}
	_, _, err := env.Open(t.Context(), &pb.Source{})
	must.OK(t, err)
	options := env.Reading(&pb.Source{}, source.Options{})
	options.Read(t.Context(), source.Reading{})
	options.Fetch(t.Context(), source.Reading{})
	env.SinkOf(&workpb.JobContext{})
	return got
}

func TestASourceNeedsPermissionToRead(t *testing.T) {
	worker, err := network.Parse([]string{"write:1", "read:1?read=true", "*"})
	must.OK(t, err)
	for _, c := range []struct {
		rules   *network.Rules
		service network.Service
		address string
		mayRead bool
	}{
		{worker, "NEW", "write:1", false},
		{worker, "NEW", "unnamed:1", false},
		{worker, "NEW", "read:1", true},
		{nil, "NEW", "write:1", true},
		{worker, network.Postgres, "write:1", false},
		{worker, network.Kafka, "write:1", true},
		{worker, network.Registry, "write:1", true},
		{worker, network.Iceberg, "write:1", true},
		{worker, network.OAuth, "write:1", true},
	} {
		for function, rules := range rulesReceived(t, c.rules) {
			_, err := rules.Access(c.service, c.address)
			allowed := c.mayRead || function == "Sink"
			if allowed != (err == nil) || err != nil && !strings.Contains(err.Error(), "?read=true") {
				t.Errorf("%s of %s at %s: got %v, want allowed=%v", function, c.service, c.address, err, allowed)
			}
		}
	}
}
