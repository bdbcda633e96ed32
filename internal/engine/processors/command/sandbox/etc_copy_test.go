package sandbox

import (
	"context"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// newTestEtcCopy returns a copy of the folder that a shell script fills.
func newTestEtcCopy(t *testing.T, script string, mounts ...string) *etcCopy {
	e := &etcCopy{sourceDir: t.TempDir(), copyDir: filepath.Join(t.TempDir(), "etc"), mountPaths: mounts}
	e.changeSource(t, script)
	must.OK(t, e.ensureExists())
	return e
}

func (e *etcCopy) changeSource(t *testing.T, script string) {
	t.Helper()
	cmd := exec.Command("sh", "-ec", "umask 022; "+script)
	cmd.Dir = e.sourceDir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}

// dirListing maps the name of each file to its content, of each link to "-> TARGET", and of each folder to "folder".
type dirListing map[string]string

func (e *etcCopy) assertContents(t *testing.T, want dirListing) {
	t.Helper()
	got, copied := dirListing{}, os.DirFS(e.copyDir)
	must.OK(t, fs.WalkDir(copied, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case name == ".":
		case entry.IsDir():
			got[name] = "folder"
		case entry.Type().IsRegular():
			got[name] = strings.TrimSpace(string(must.Get(fs.ReadFile(copied, name))))
		default:
			got[name] = "-> " + must.Get(fs.ReadLink(copied, name))
		}
		return err
	}))
	if !maps.Equal(got, want) {
		t.Errorf("the copy contains %q, want %q", got, want)
	}
}

func TestEtcCopy_CopiesOnlyPublicFiles(t *testing.T) {
	newTestEtcCopy(t, `mkdir ssl ssl/private unlisted unsearchable millrace; mkfifo pipe
		for file in key group ssl/key ssl/private/a unlisted/a unsearchable/a millrace/a; do echo secret >$file; done
		chmod 600 key ssl/key; chmod 640 group; chmod 750 ssl/private; chmod 711 unlisted; chmod 744 unsearchable
		echo public >ssl/ca; ln -s ssl/private/a link; ln -s millrace alias`,
	).assertContents(t, dirListing{"ssl": "folder", "ssl/ca": "public", "link": "-> ssl/private/a", "alias": "-> millrace"})
}

func TestEtcCopy_CreatesPlaceholdersForMounts(t *testing.T) {
	newTestEtcCopy(t, `mkdir -m 700 app app/models; for file in license key models/a; do echo secret >app/$file; done`,
		"/etc/app/license", "/etc/app/models",
	).assertContents(t, dirListing{"app": "folder", "app/license": "", "app/models": "folder"})
}

func TestEtcCopy_RefreshAppliesChanges(t *testing.T) {
	e := newTestEtcCopy(t, `mkdir closed to-link; ln -s closed to-folder; ln -s a link
		for file in edited deleted locked closed/a to-link/a; do echo old >$file; done; touch -t 202001010000 edited`)
	e.changeSource(t, `rm -r deleted to-link to-folder link; chmod go= locked closed
		ln -s b link; ln -s c to-link; mkdir to-folder; echo new | tee edited to-folder/a`)
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute+time.Second)
		defer cancel()
		(&Isolator{Config: Config{Logger: slog.Default()}, level: LevelFull, etc: e}).RunEtcRefreshLoop(ctx)
	})
	e.assertContents(t, dirListing{"edited": "new", "link": "-> b", "to-link": "-> c", "to-folder": "folder", "to-folder/a": "new"})
}

func TestEtcCopy_FailedRefreshRemovesPrivateFiles(t *testing.T) {
	e := newTestEtcCopy(t, `echo old | tee hosts key`)
	e.changeSource(t, `echo newer >hosts; chmod 600 key`)
	must.OK(t, os.MkdirAll(e.copyDir+".new/obstacle", 0o700))
	if e.refreshIfExists() == nil {
		t.Error("the refresh reported no error")
	}
	must.OK(t, e.ensureExists())
	e.assertContents(t, dirListing{"hosts": "old"})
}

func TestEtcCopy_IsRecreatedAfterRemoval(t *testing.T) {
	e := newTestEtcCopy(t, `echo public >hosts`)
	must.OK(t, os.RemoveAll(e.copyDir))
	must.OK(t, e.ensureExists())
	e.assertContents(t, dirListing{"hosts": "public"})
}

func TestEtcCopy_OmitsSecretThatBecomesPublic(t *testing.T) {
	e := newTestEtcCopy(t, `echo secret >key; chmod 600 key`)
	e.secretPaths = []string{"/etc/key"}
	e.changeSource(t, `chmod 644 key`)
	must.OK(t, e.refreshIfExists())
	e.assertContents(t, dirListing{})
}

func TestEtcCopy_FollowsResolvConfOnlyToPublicFile(t *testing.T) {
	const link = "-> ../run/dns"
	for name, c := range map[string]struct{ change, want string }{
		"unchanged":      {":", "old"},
		"edited":         {"echo newer >dns", "newer"},
		"absolute chain": {`echo newer >next; ln -sf "$PWD/next" dns`, "newer"},
		"private file":   {"chmod 600 dns", link},
		"private folder": {"chmod 700 .", link},
		"known secret":   {"echo secret >key; ln -sf key dns", link},
		"missing":        {"rm dns", link},
		"loop":           {"rm dns; ln -s dns dns", link},
		"pipe":           {"rm dns; mkfifo dns", link},
		"folder":         {"rm dns; mkdir dns", link},
	} {
		t.Run(name, func(t *testing.T) {
			e := newTestEtcCopy(t, `mkdir ../run; echo old >../run/dns; ln -s ../run/dns resolv.conf; ln -s ../run/dns other`)
			e.secretPaths = []string{filepath.Join(resolvePath(e.sourceDir), "../run/key")}
			e.changeSource(t, "cd ../run; "+c.change)
			must.OK(t, e.refreshIfExists())
			e.assertContents(t, dirListing{"resolv.conf": c.want, "other": link})
		})
	}
}
