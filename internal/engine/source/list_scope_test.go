package source

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestPathScope_ContainsOnlyMatchingPaths(t *testing.T) {
	scope, err := NewPathScope(&pb.Source{Folder: "/data/a[1]", Files: []string{"one.csv", "../dir/", "logs/**/*.gz", "/x/{a/b,c}/2*", "/lit[1].csv", "/.h/_*", "/in/dev/stdin"}})
	if err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]bool{
		"/data/a[1]/one.csv": true, "/data/dir/deep/f": true, "/data/a[1]/logs/f.gz": true, "/data/a[1]/logs/a/b/f.gz": true,
		"/x/a/b/2026/f": true, "/lit[1].csv": true, "/.h/_a/f": true, "/in/dev/stdin": true,
		"/data/dir/.env": false, "/data/dir/_aside/f": false, "/data/a[1]/logs/.git/f.gz": false, "/.h/_a/.f": false,
		"/data/a[1]/two.csv": false, "/data/dir/../secret": false, "/data/dir2/f": false, "/data/a[1]/logs/f.txt": false, "one.csv": false,
	} {
		if scope.Contains(path) != want {
			t.Errorf("%s: want %t", path, want)
		}
	}
}

func TestPathScope_IncludesHiddenFilesOnRequest(t *testing.T) {
	for _, hidden := range []bool{false, true} {
		scope, err := NewPathScope(&pb.Source{Files: []string{"/dir", "/logs/**/*.gz", "s3://b/dir"}, Hidden: hidden})
		for _, path := range []string{"/dir/.git/_a", "/logs/_old/.a.gz", "s3://b/dir/.git/_a"} {
			if err != nil || scope.Contains(path) != hidden {
				t.Errorf("%s: want %t: %v", path, hidden, err)
			}
		}
	}
}
