package planner

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// slowFiles is a source whose listing takes longer for shorter table names, and adds a note with that name.
type slowFiles struct{}

func (slowFiles) Traits() connector.Traits { return connector.Traits{Layout: connector.Files} }

func (slowFiles) List(_ context.Context, r connector.Request) (*connector.Listing, error) {
	time.Sleep(time.Second / time.Duration(len(r.Table)))
	r.Files.Note(&pb.Note{Kind: r.Table, Text: r.Table})
	return &connector.Listing{}, nil
}

func TestListTables_ListsConcurrentlyAndReportsInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		open := func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error) {
			return slowFiles{}, nil, nil
		}
		p := newPlanner(&workpb.JobContext{Spec: &pb.JobSpec{}}, Deps{Open: open})
		names := []string{"a", "bb", "ccc"}
		var tables []*workpb.Table
		for _, name := range names {
			tables = append(tables, &workpb.Table{Name: name, Source: &pb.Source{Files: []string{fmt.Sprint("s3://bucket/", name)}}})
		}

		began := time.Now()
		if err := p.listTables(t.Context(), tables); err != nil || time.Since(began) != time.Second {
			t.Errorf("listing took %v of simulated time (%v)", time.Since(began), err)
		}
		if !slices.EqualFunc(p.plan.GetNotes(), names, func(n *pb.Note, name string) bool { return n.GetText() == name }) {
			t.Errorf("got the notes %v", p.plan.GetNotes())
		}
	})
}
