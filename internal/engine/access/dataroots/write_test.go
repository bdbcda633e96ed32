package dataroots

import (
	"errors"
	"os"
	"strings"
	"testing"
)

func TestRoots_DenyWritesWhenReadOnly(t *testing.T) {
	base, _ := newTestRoots(t)
	file, out := base+"/root/a.csv", base+"/root/sub"
	if err := os.Symlink("../a.csv", out+"/link"); err != nil {
		t.Fatal(err)
	}
	for _, outer := range []string{base + "/alias:ro", "/:ro"} {
		r, err := Open([]string{outer, out})
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		_, inherited := r.OpenForProgram(file)
		for what, err := range map[string]error{
			"check": r.CheckWritable(file), "write": r.WriteFile(file, nil), "write through a link": r.WriteFile(out+"/link", nil),
			"mkdir": r.MkdirAll(base + "/root/new"), "remove": r.Remove(file), "remove the inner root": r.RemoveAll(out),
			"move out": r.Rename(file, out+"/x"), "move in": r.Rename(out+"/b.csv", file), "hand to a program": inherited,
		} {
			if !errors.As(err, new(*DeniedPathError)) || !strings.Contains(err.Error(), "read-only") {
				t.Errorf("%s: %s: %v", outer, what, err)
			}
		}
		if text, err := r.ReadFile(file); string(text) != "a" {
			t.Errorf("%s: read %q, %v", outer, text, err)
		}
		if err := errors.Join(r.WriteFile(out+"/x", nil), r.Rename(out+"/x", out+"/y"), r.Remove(out+"/y")); err != nil {
			t.Errorf("%s: in the writable root: %v", outer, err)
		}
	}
	if _, err := Open([]string{out + ":ro", base + "/alias"}); err == nil {
		t.Error("a read-only root inside a writable one was accepted")
	}
}

func TestRoots_RejectRootThatJobsCouldReplace(t *testing.T) {
	base, _ := newTestRoots(t)
	if err := errors.Join(os.Symlink("../second", base+"/root/planted"), os.Symlink(base+"/root/planted", base+"/chain")); err != nil {
		t.Fatal(err)
	}
	for inner, refused := range map[string]bool{
		"/root/sub": true, "/alias/sub": true, "/root/planted": true, "/root/planted:ro": true, "/chain": true,
		"/alias": false, "/second": false,
	} {
		r, err := Open([]string{base + "/root", base + inner})
		if (err != nil) != refused {
			t.Errorf("%s: %v", inner, err)
		}
		r.Close()
	}
}

// WriteFile writes a file through Create.
func (r *Roots) WriteFile(path string, data []byte) error {
	file, err := r.Create(path)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	return errors.Join(err, file.Close())
}
