package main_test

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
)

var release = flag.String("release", "", "the folder that scripts/release has filled, for TestRelease")

// A release is installed in each supported way, with neither Go nor a compiler on the PATH. Each installation must
// give the results that the README shows.
func TestRelease(t *testing.T) {
	if *release == "" {
		t.Skip("SKIPPED: make release runs this test")
	}
	for name, install := range map[string]string{
		"archive": `PREFIX=. sh "$RELEASE/install.sh" && test -s share/man/man1/millrace.1`,
		"deb":     `dpkg-deb --extract "$RELEASE"/*_` + runtime.GOARCH + `.deb . && PATH=$PWD/usr/bin:$PATH`,
		"wheel": `python3 -m venv . && hash -r && pip install --quiet --only-binary :all: "$RELEASE"/*"$(uname -m).whl" &&
			sed 's/^` + "```" + `.*//' README.md >session.txt && python -m doctest session.txt`,
	} {
		t.Run(name, func(t *testing.T) {
			w := parallel(t, nil)
			w.copyTracked("README.md", "examples")
			tools := t.TempDir()
			for _, tool := range strings.Fields("bash cat cp dirname dpkg-deb grep gzip mkdir mktemp mv python3 rm sed sh sha256sum sleep sort tar uname") {
				path, err := exec.LookPath(tool)
				if tool == "python3" { // a version manager's wrapper script would need more tools
					path = realPython(t)
				}
				if err == nil {
					err = os.Symlink(path, filepath.Join(tools, tool))
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			w.env = []string{"RELEASE=" + *release, "PATH=" + w.dir + "/bin:" + tools}
			steps := readGuide(t, "../../README.md")
			steps = slices.DeleteFunc(steps, func(s guideStep) bool { return strings.HasPrefix(s.command, "go install ") })
			steps[0].command = strings.Replace(steps[0].command, "go run ./cmd/millrace", "millrace", 1)
			w.followGuide(slices.Insert(steps, 0, guideStep{command: install, output: "…"}))
		})
	}
}

// The install script replaces the binary only with one that has the right checksum and starts.
func TestInstallScript(t *testing.T) {
	t.Parallel()
	script, err := filepath.Abs("../../scripts/install.sh")
	if err != nil {
		t.Fatal(err)
	}
	const name = "millrace-1.2.3-linux-" + runtime.GOARCH
	const archive = name + ".tar.gz"
	for _, c := range []struct{ name, damage, from, refusal string }{
		{name: "whole", from: "."},
		{"changed archive", "echo >>" + archive, ".", "differs from its line in SHA256SUMS"},
		{"missing archive", "rm " + archive, ".", "can't get " + archive},
		{"no checksums", "rm SHA256SUMS", ".", "can't get SHA256SUMS"},
		{"other processor", "sed -i s/-linux-/-plan9-/ SHA256SUMS", ".", "has no archive for linux-"},
		{"path in a name", "sed -i 's|  |  ../|' SHA256SUMS", ".", "has no archive for linux-"},
		{"does not start", "export STATUS=1", ".", "doesn't start here"},
		{"no TLS", "", "http://localhost/release", "not an https address"},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := parallel(t, nil)
			run := func(command string) outcome {
				cmd := exec.Command("sh", "-ec", command, script)
				cmd.Dir = w.dir
				return w.finish(cmd)
			}
			run(`mkdir -p "my place/bin" ` + name + `; echo 'echo old' >"my place/bin/millrace"; touch ` + name + `/millrace.1
				printf '#!/bin/sh\necho new; exit ${STATUS:-0}\n' >` + name + `/millrace; chmod +x ` + name + `/millrace
				tar -czf ` + archive + ` ` + name)
			packed, err := os.ReadFile(filepath.Join(w.dir, archive))
			if err != nil {
				t.Fatal(err)
			}
			w.write("SHA256SUMS", fmt.Sprintf("%x  %s\n", sha256.Sum256(packed), archive))

			got := run(c.damage + "\n" + `PREFIX="my place" sh "$0" ` + c.from)
			want := "new\nmillrace\n"
			if c.refusal != "" {
				want = "old\nmillrace\n"
			}
			if (got.status != 0) != (c.refusal != "") || !strings.Contains(got.stderr, c.refusal) {
				t.Errorf("status %d and %q, want the refusal %q", got.status, got.stderr, c.refusal)
			}
			if left := run(`cd "my place/bin"; sh millrace; ls -A`).stdout; left != want {
				t.Errorf("the binary's output and its folder are %q, want %q", left, want)
			}
		})
	}
}
