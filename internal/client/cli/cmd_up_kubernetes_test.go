package cli

import (
	"strings"
	"testing"

	"github.com/goccy/go-yaml"
)

func TestUpKubernetes_PrintsManifests(t *testing.T) {
	w := newWorkspace(t, nil)
	got := w.run("", "up", "kubernetes", "--image", "a: b\n#", "--data-claim", "shared", "--resources", "cpu=2500m", "--drain-within", "1m", "--owner", "anna")
	w.want(got, 0, got.stdout, "--name 'anna' | millrace login /dev/stdin")
	for _, want := range []string{`"--slots=3"`, `"--data-root=/data"`, `"--owner=anna"`, "terminationGracePeriodSeconds: 105"} {
		if !strings.Contains(got.stdout, want) {
			t.Errorf("%s is missing from:\n%s", want, got.stdout)
		}
	}
	var args []string
	for text := range strings.SplitSeq(got.stdout, "\n---\n") {
		var object struct {
			Data any
			Spec struct {
				Template struct {
					Spec struct{ Containers []struct{ Args []string } }
				}
			}
		}
		if err := yaml.Unmarshal([]byte(text), &object); err != nil || object.Data != nil {
			t.Errorf("an invalid object, or one with a key: %v\n%s", err, text)
		}
		if strings.Contains(text, "claimName") && strings.Contains(text, "fsGroup:") {
			t.Errorf("the files on the data volume would get another group:\n%s", text)
		}
		for _, container := range object.Spec.Template.Spec.Containers {
			args = container.Args
		}
	}
	if got := w.run("", append(args, "--help")...); len(args) == 0 || got.exitStatus != 0 {
		t.Errorf("the pod's arguments %q: %s", args, got.stderr)
	}
}

func TestUpKubernetes_RejectsInvalidFlags(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for flag, message := range map[string]string{
		"--resources=memory=512m":  "write resources like",
		"--server=millrace":        "give the pool a --name",
		"--data-root=s3://a:key@b": "--data-root s3://",
		"--store=/store":           "name a bucket",
		"--listen=:1":              "--listen has no effect",
	} {
		w.want(w.run("", "up", "kubernetes", "--image=i", flag), 2, "", message)
	}
	w.want(w.run("", "up", "kubernetes"), 2, "", "--image is missing")
}
