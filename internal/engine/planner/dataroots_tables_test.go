//go:build cgo

package planner

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func harmlessParquet(t *testing.T) []byte {
	t.Helper()
	p, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	path := t.TempDir() + "/t.parquet"
	_, copyErr := p.Rows(t.Context(), "COPY (SELECT [1] AS harmless) TO '"+path+"'")
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(copyErr, err)
	}
	return content
}

func TestDataRoots_PlanningReadsNoTableOutside(t *testing.T) {
	base := t.TempDir()
	root, secret := base+"/root/", base+"/secret.csv"
	if err := errors.Join(os.MkdirAll(root+"d[", 0o755), os.WriteFile(secret, []byte("password\n1\n"), 0o644), os.Symlink(secret, root+"tok.csv"), os.Symlink(secret, root+"tok.parquet")); err != nil {
		t.Fatal(err)
	}
	r, err := dataroots.Open([]string{root})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	for name, want := range map[string]string{
		"to[k].csv": "harmless", `d[\..\..\secret.csv`: "harmless", "swapped.csv": "lies outside",
		"to[k].parquet": "harmless", `d[\..\..\secret.parquet`: "harmless",
	} {
		content := []byte("harmless\n1\n")
		if strings.HasSuffix(name, ".parquet") {
			content = harmlessParquet(t)
		}
		if err := os.WriteFile(root+name, content, 0o644); err != nil {
			t.Fatal(err)
		}
		afterTheCheck := func() (*sql.Planner, error) {
			if err := errors.Join(os.RemoveAll(root+"swapped.csv"), os.Symlink(secret, root+"swapped.csv")); err != nil {
				return nil, err
			}
			return sql.OpenPlanner()
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: &pb.JobSpec{
			Source: &pb.Source{Records: []string{"x"}}, Tables: map[string]string{"t": root + name},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "SELECT t.* FROM input, t"}}},
		}}, Deps{DataRoots: r, OpenSQL: afterTheCheck})
		if got := fmt.Sprint(plan, err); strings.Contains(got, "password") || !strings.Contains(got, want) {
			t.Errorf("%s: %s", name, got)
		}
		os.Remove(root + "swapped.csv")
	}
}
