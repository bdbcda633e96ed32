package source

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func TestBases(t *testing.T) {
	files := []*workpb.Fragment{{Path: "/w[1]/in/x/a.csv"}, {Path: "/w[1]/odd[2]/b.csv"}, {Path: "s3://b/logs/x/a.csv"}}
	for entry, want := range map[string]string{
		"in/": "/w[1]/in", "in/x/a.csv": "/w[1]/in/x", "in/x*/*.csv": "/w[1]/in", "*.csv": "/w[1]", "odd[2]": "/w[1]/odd[2]",
		"../later": "/later", "s3://b/logs/**/*.csv": "s3://b/logs", "s3://b/*": "s3://b", "s3://b/logs/": "s3://b/logs",
	} {
		bases, grows := Bases(&pb.Source{Folder: "/w[1]", Files: []string{entry}}, files)
		if bases[0] != want || grows == (entry == "in/x/a.csv") {
			t.Errorf("%s: %s, grows: %t; want %s", entry, bases[0], grows, want)
		}
	}
}
