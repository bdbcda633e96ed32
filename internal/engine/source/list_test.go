package source

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// chdirToNewTree creates a folder with files, and makes it the working directory.
func chdirToNewTree(t *testing.T, paths ...string) {
	t.Helper()
	t.Chdir(testenv.NewWorkingDir(t))
	for _, p := range paths {
		writeFile(t, p, p)
	}
}

// listRelativePaths lists the given source paths and patterns. It returns the files' paths, relative to the working
// directory.
func listRelativePaths(t *testing.T, entries ...string) ([]string, error) {
	t.Helper()
	fragments, err := List(t.Context(), fileSource(entries...), Options{Threads: 2})
	var paths []string
	here, _ := filepath.Abs(".")
	for _, f := range fragments {
		rel, _ := filepath.Rel(here, f.Path)
		paths = append(paths, rel)
		if f.SizeBytes != int64(len(rel)) && !strings.Contains(rel, "link") || f.ModifiedUnixNanos == 0 {
			t.Errorf("%s: %v", rel, f)
		}
	}
	return paths, err
}

func TestList_CommittedEmptyFolderHasNoFiles(t *testing.T) {
	folder := t.TempDir()
	src := &pb.Source{Files: []string{folder}}
	if _, err := List(t.Context(), src, Options{}); !isNoMatch(err) {
		t.Errorf("a folder without _SUCCESS gives %v", err)
	}
	if err := os.WriteFile(filepath.Join(folder, SuccessFileName), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	if files, err := List(t.Context(), src, Options{}); len(files) > 0 || err != nil {
		t.Errorf("a folder with _SUCCESS gives %v and %v", files, err)
	}
}

func TestList_ExpandsFoldersAndPatterns(t *testing.T) {
	chdirToNewTree(t, "b.csv", "a.csv", "c.txt", ".hidden.csv", "_temp.csv", "d/z.csv", "d/a.csv", "d/e/f.csv", "d/.git/x.csv",
		"d.csv", "odd[1].csv", "odd1.csv", "star*.csv", "x/1/y/a.log", "x/2/y/b.log", "x/2/n/c.log")
	for _, c := range []struct {
		entries string
		want    string
	}{
		{"b.csv a.csv", "b.csv a.csv"},
		{"c.txt d", "c.txt d/a.csv d/e/f.csv d/z.csv"},
		{"d/", "d/a.csv d/e/f.csv d/z.csv"},
		{"[ab].csv", "a.csv b.csv"},
		{"*.csv", "a.csv b.csv d.csv odd1.csv odd[1].csv star*.csv"},
		{"odd[1].csv", "odd[1].csv"},
		{"star*.csv", "star*.csv"},
		{"sta*.csv", "star*.csv"},
		{"**/*.csv", "a.csv b.csv d/a.csv d/e/f.csv d/z.csv d.csv odd1.csv odd[1].csv star*.csv"},
		{"d/**", "d/a.csv d/e/f.csv d/z.csv"},
		{"**/f.csv", "d/e/f.csv"},
		{"x/*/y/*.log", "x/1/y/a.log x/2/y/b.log"},
		{"x/**/y/**/*.log", "x/1/y/a.log x/2/y/b.log"},
		{"x/{1/y,2/n}/*.log", "x/1/y/a.log x/2/n/c.log"},
		{"{a,b}.csv", "a.csv b.csv"},
		{"x/2*", "x/2/n/c.log x/2/y/b.log"},
		{".hidden.csv", ".hidden.csv"},
		{".*.csv", ".hidden.csv"},
		{"_*", "_temp.csv"},
		{"d/.git/*", "d/.git/x.csv"},
		{"?.csv b.csv", "a.csv b.csv d.csv"},
		{"b.csv ?.csv b.csv", "b.csv a.csv d.csv b.csv"},
		{"a.csv a.csv", "a.csv a.csv"},
		{"d d", "d/a.csv d/e/f.csv d/z.csv"},
	} {
		got, err := listRelativePaths(t, strings.Fields(c.entries)...)
		if err != nil || strings.Join(got, " ") != c.want {
			t.Errorf("%s:\n got %s (%v)\nwant %s", c.entries, strings.Join(got, " "), err, c.want)
		}
	}
}

func TestList_ClassifiesInputErrors(t *testing.T) {
	chdirToNewTree(t, "a.csv", "full/.only-hidden")
	if err := os.Symlink("nowhere", "dangling"); err != nil {
		t.Skip("no links here:", err)
	}
	for entry, want := range map[string]InputErrorKind{
		"missing.csv": NoMatchingFiles, "*.json": NoMatchingFiles, "nothere/**/*.csv": NoMatchingFiles, "full": NoMatchingFiles,
		"[": InvalidInput, "a.csv/b": NoMatchingFiles, "": InvalidInput, "dangling": InvalidInput, "/dev/null": InvalidInput,
		strings.Repeat("x", 5000): NoMatchingFiles,
	} {
		_, err := listRelativePaths(t, entry)
		var p *InputError
		if !errors.As(err, &p) || p.Kind != want || !strings.Contains(err.Error(), entry) {
			t.Errorf("%.50q: got %.200v, want kind %d", entry, err, want)
		}
	}
	if _, err := List(t.Context(), &pb.Source{}, Options{}); err == nil {
		t.Error("an empty source has no error")
	}
	if _, err := List(t.Context(), &pb.Source{Range: &pb.IntegerRange{From: 2, To: 1}}, Options{}); err == nil {
		t.Error("a range that ends before its start has no error")
	}
}

func TestList_FailsOnUnreadableFolder(t *testing.T) {
	chdirToNewTree(t, "open/a.csv", "closed/b.csv")
	if err := os.Chmod("closed", 0); err != nil {
		t.Fatal(err)
	}
	defer os.Chmod("closed", 0o755)
	if _, err := os.ReadDir("closed"); err == nil {
		t.Skip("this user may read everything")
	}
	for _, entry := range []string{"closed", ".", "**/*.csv"} {
		_, err := listRelativePaths(t, entry)
		var p *InputError
		if !errors.As(err, &p) || p.Kind != InvalidInput || !strings.Contains(err.Error(), "closed") {
			t.Errorf("%s: got %v", entry, err)
		}
	}
}

func TestList_RejectsDotDotAfterSymlink(t *testing.T) {
	chdirToNewTree(t, "a.csv", "real/a.csv", "real/sub/b.csv")
	if err := os.Symlink("real/sub", "link"); err != nil {
		t.Skip("no links here:", err)
	}
	if got, err := listRelativePaths(t, "real/../a.csv"); err != nil || len(got) != 1 {
		t.Errorf("the parent of a folder: got %v, %v", got, err)
	}
	if got, err := listRelativePaths(t, "link/../a.csv"); err == nil {
		t.Errorf("the parent of a link: got %v", got)
	}
	link, _ := filepath.Abs("link")
	t.Chdir(link)
	if got, err := listRelativePaths(t, "../*.csv"); err == nil {
		t.Errorf("from inside the link: got %v", got)
	}
}

func TestList_FollowsSymlinks(t *testing.T) {
	chdirToNewTree(t, "real/a.csv", "real/sub/b.csv", "other/c.csv")
	for link, target := range map[string]string{
		"real/sub/loop": "..", "real/link": "../other", "real/self": "self", "real/filelink": "a.csv",
	} {
		if err := os.Symlink(target, link); err != nil {
			t.Skip("no links here:", err)
		}
	}
	want := []string{"real/a.csv", "real/filelink", "real/link/c.csv", "real/sub/b.csv"}
	for _, entry := range []string{"real", "real/**"} {
		if got, err := listRelativePaths(t, entry); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: got %v, %v", entry, got, err)
		}
	}
	if err := os.Symlink("nowhere", "other/broken"); err != nil {
		t.Fatal(err)
	}
	if got, err := listRelativePaths(t, "other/**/*.csv"); err != nil || len(got) != 1 {
		t.Errorf("beside a broken link that doesn't match: got %v, %v", got, err)
	}
	if err := os.WriteFile("real/broken", []byte("x"), 0o644); err != nil {
		t.Fatal(err)
	}
	for _, entry := range []string{"other/*", "*/broken"} {
		if got, err := listRelativePaths(t, entry); err == nil {
			t.Errorf("%s: a broken link that matches is no error: got %v", entry, got)
		}
	}
}

func TestList_HandlesDeepAndLargeTrees(t *testing.T) {
	deep := strings.Repeat("d/", 300) + "x.csv"
	chdirToNewTree(t, deep)
	for _, entry := range []string{"d", "**/x.csv"} {
		if got, err := listRelativePaths(t, entry); err != nil || len(got) != 1 || got[0] != deep {
			t.Errorf("%s: got %v, %v", entry, got, err)
		}
	}
	for i := range 2000 {
		writeFile(t, fmt.Sprintf("many/%d/%d.csv", i%7, i), "x")
	}
	if got, err := List(t.Context(), fileSource("many"), Options{}); err != nil || len(got) != 2000 {
		t.Errorf("got %d, %v", len(got), err)
	}
}

func TestList_WarnsAboutSkippedFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"h/x.csv", "h/_y.csv", "h/.z.txt", "h/_old/a.csv", "h/_SUCCESS", "h/_millrace-job/a", "loop/a"} {
		writeFile(t, name, "a\n")
	}
	if err := os.Symlink("self", "loop/self"); err != nil {
		t.Fatal(err)
	}
	for entries, want := range map[string]string{
		"h/*.csv":              "skipped 1 hidden file or folder, h/_y.csv",
		"h/**/*.csv":           "skipped 2 hidden files or folders, such as h/_old",
		"h":                    "skipped 3 hidden files or folders, such as h/.z.txt",
		"h/*.csv h/_y.csv":     "",
		"h h/_old h/.z* h/_y*": "",
		"loop":                 "skipped 1 pipe, device or link in a loop, loop/self",
	} {
		got := ""
		_, err := ListWithoutStats(t.Context(), fileSource(strings.Fields(entries)...), Options{OnNote: func(n *pb.Note) { got += n.Text }})
		if got, _, _ = strings.Cut(got, ":"); got != want || err != nil {
			t.Errorf("%s: got %q, %v; want %q", entries, got, err, want)
		}
	}
}
