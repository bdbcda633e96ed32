package e2e

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

var releaseDir = flag.String("release", "", "the folder that scripts/release has filled, for TestRelease_EachPackageRunsReadme")

// A release is installed in each supported way, with neither Go nor a compiler on the PATH. Each installation must
// give the results that the README shows.
func TestRelease_EachPackageRunsReadme(t *testing.T) {
	if *releaseDir == "" {
		t.Skip("SKIPPED: make release runs this test")
	}
	for i, installation := range []struct{ name, command string }{
		{"archive", `PREFIX=. sh "$RELEASE/install.sh" && test -s share/man/man1/millrace.1`},
		{"deb", `dpkg-deb --extract "$RELEASE"/*_` + runtime.GOARCH + `.deb . && PATH=$PWD/usr/bin:$PATH`},
		{"wheel", `python3 -m venv .venv && PATH=$PWD/.venv/bin:$PATH && pip install --quiet --only-binary :all: "$(echo "$RELEASE"/*"$(uname -m).whl")[grpc]"`},
	} {
		t.Run(installation.name, func(t *testing.T) {
			w := newParallelEnv(t, nil)
			w.copyTracked("README.md", "examples", "scripts/demo")
			tools := t.TempDir()
			for _, tool := range strings.Fields("awk bash cat cp diff dirname dpkg-deb echo grep gzip mkdir mktemp mv python3 rm sed sh sha256sum sleep tail tar uname") {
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
			w.extraEnv = []string{"RELEASE=" + *releaseDir, "PATH=" + w.dir + "/bin:" + tools}
			steps := []guideStep{{command: "mkdir bin && " + installation.command, output: "…"}}
			// The installations run in parallel, so each needs its own ports.
			adaptCommand := strings.NewReplacer("make demo", "scripts/demo report.html", "127.0.0.1:750", fmt.Sprint("127.0.0.1:", 756+i))
			for _, step := range readmeSteps(t) {
				if strings.Contains(step.command, "pip install") || step == readmePythonStep && installation.name != "wheel" {
					continue
				}
				step.command = adaptCommand.Replace(step.command)
				steps = append(steps, step)
			}
			w.followGuide(steps)
		})
	}
}

// The install script replaces the binary only with one that has the right checksum and starts.
func TestDeploy_InstallScriptVerifiesBinary(t *testing.T) {
	t.Parallel()
	script, err := filepath.Abs("../../../scripts/install.sh")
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
			w := newParallelEnv(t, nil)
			run := func(command string) runResult {
				cmd := exec.Command("sh", "-ec", command, script)
				cmd.Dir = w.dir
				return w.runCommand(cmd)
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
