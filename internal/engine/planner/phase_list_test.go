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

// slowListingSource is a source whose listing takes longer for shorter table names, and adds a note with that name.
type slowListingSource struct{}

func (slowListingSource) Traits() connector.Traits {
	return connector.Traits{Layout: connector.LayoutFiles}
}

func (slowListingSource) List(_ context.Context, r connector.ListRequest) (*connector.Listing, error) {
	time.Sleep(time.Second / time.Duration(len(r.TableName)))
	r.FileOptions.OnNote(&pb.Note{Kind: r.TableName, Text: r.TableName})
	return &connector.Listing{}, nil
}

func TestListTables_ListsConcurrentlyAndReportsInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		open := func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error) {
			return slowListingSource{}, nil, nil
		}
		p := newPlanner(&workpb.JobContext{Spec: &pb.JobSpec{}}, Deps{OpenConnector: open})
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
