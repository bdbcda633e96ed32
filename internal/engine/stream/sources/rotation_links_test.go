package sources

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/tests/must"
)

// writeBehindLink creates a file, and a link to it.
func (f *folderFixture) writeBehindLink(link, target, text string) {
	f.Helper()
	must.OK(f.T, os.MkdirAll(filepath.Join(f.folder, filepath.Dir(target)), 0o755))
	f.write(target, 0, text)
	must.OK(f.T, os.Symlink(target, filepath.Join(f.folder, link)))
}

func TestRotation_BehindSymlink(t *testing.T) {
	for style, rotate := range rotationStyles {
		for _, c := range [][2]string{{"app.log", "pod/0.log"}, {"app.log", "0.log"}, {"*.log", "0.log"}, {"*.log", "z.log"}} {
			pattern, target := c[0], c[1]
			t.Run(style+" "+pattern+" "+target, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := followPattern(t, pattern)
					f.writeBehindLink("app.log", target, "1\n")
					f.expectOnly("1")
					f.stop()
					f.write(target, os.O_APPEND, "2\n")
					rotate(f, target, target+".20270105-120000")
					f.write(target, 0, "3\n")
					rotate(f, target, target+".20270105-130000")
					f.write(target, 0, "4\n")
					f = f.restart()
					f.expectOnly("2 3 4")
					f.stop()
					f.restart().expectOnly("")
				})
			})
		}
	}
}

func TestRotation_BehindSymlinkWithDateBeforeExtension(t *testing.T) {
	for style, rotate := range rotationStyles {
		for _, stem := range []string{"pod/web", "web"} {
			t.Run(style+" "+stem, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := followPattern(t, "current")
					f.writeBehindLink("current", stem+".log", "1\n")
					f.expectOnly("1")
					f.stop()
					rotate(f, stem+".log", stem+"-20270105.log")
					f.write(stem+".log", 0, "2\n")
					rotate(f, stem+".log", stem+"-20270106.log")
					f.write(stem+".log", 0, "3\n")
					f.restart().expectOnly("2 3")
				})
			})
		}
	}
}

func TestRotation_SymlinkLeavesOtherLogItsFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "{latest,access_ssl}")
		f.writeBehindLink("latest", "access", "a\n")
		f.expectOnly("a")
		f.write("access_ssl", 0, "1\n")
		f.expectOnly("1")
		f.stop()
		f.rename("access_ssl", "access_ssl.2")
		f.write("access_ssl.1", 0, "2\n")
		f.write("access_ssl", 0, "3\n")
		f.restart().expectOnly("2 3")
	})
}

// Apache's rotatelogs writes to dated files, and points a link at the newest.
func TestRotation_RepointsSymlink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log")
		f.writeBehindLink("app.log", "app.log.20270105", "1\n")
		f.expectOnly("1")
		f.stop()
		f.write("app.log.20270105", os.O_APPEND, "2\n")
		f.write("app.log.20270106", 0, "3\n")
		f.remove("app.log")
		f.writeBehindLink("app.log", "app.log.20270107", "4\n")
		f.restart().expectOnly("2 3 4")
	})
}

func TestRotation_WhileSymlinkHasNoTarget(t *testing.T) {
	for _, pattern := range []string{"app.log", "*.log"} {
		for _, state := range []string{"open", "closed", "stopped"} {
			t.Run(pattern+" "+state, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					if state == "closed" {
						runningTailers.Add(1 << 30) // leaves a budget of one file
						defer runningTailers.Add(-1 << 30)
					}
					f := followPattern(t, pattern)
					f.writeBehindLink("app.log", "pod/0.log", "1\n")
					f.expectOnly("1")
					if state == "stopped" {
						f.stop()
					}
					f.write("pod/0.log", os.O_APPEND, "2\n")
					f.rename("pod/0.log", "pod/0.log.20270105-120000")
					if state == "stopped" {
						f = f.restart()
					}
					f.expectOnly("2")

					f.write("pod/0.log.20270105-120000", os.O_APPEND, "3\n")
					f.expectOnly("3")
					f.write("pod/0.log", 0, "4\n")
					f.expectOnly("4")
					f.stop()
					f = f.restart()
					f.expectOnly("")
					f.stop()
				})
			})
		}
	}
}

func TestFileSource_ListsOtherFilesBesideBrokenSymlink(t *testing.T) {
	folder := t.TempDir()
	must.OK(t, os.Symlink("pod/0.log", folder+"/app.log"))
	must.OK(t, os.Symlink("pod", folder+"/a"))
	must.OK(t, os.Mkdir(folder+"/b", 0o755))
	must.OK(t, os.WriteFile(folder+"/b/app.log", []byte("1\n"), 0o644))
	confined, err := dataroots.Open([]string{folder})
	must.OK(t, err)
	defer confined.Close()

	for _, roots := range []*dataroots.Roots{nil, confined} {
		for entry, want := range map[string]int{
			"app.log": 0, "*.log": 0, "a/*.log": 0, "": 1, "**/app.log": 1, "{a/*.log,b/*.log}": 1, "{app.log,b/app.log}": 1,
		} {
			s := &FileSource{Spec: &pb.Source{Files: []string{folder + "/" + entry}}, DataRoots: roots}
			if list, err := s.listFiles(t.Context()); len(list) != want || err != nil {
				t.Errorf("%q, confined %v: got %v, %v", entry, roots != nil, list, err)
			}
		}
		for _, entry := range []string{"app.log", "*.log", "**/app.log", "{app.log,b/app.log}"} {
			s := &FileSource{Spec: &pb.Source{Files: []string{folder + "/" + entry}}, DataRoots: roots, IsFinite: true}
			if list, err := s.listFiles(t.Context()); err == nil {
				t.Errorf("finite %q, confined %v: got %v", entry, roots != nil, list)
			}
		}
	}
}

// Kubernetes deletes a pod's folder some time before the links to its logs.
func TestFileSource_OutlivesSymlinkToDeletedFolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		folder := t.TempDir()
		f := followSpec(t, folder, &pb.Source{Files: []string{folder + "/a.log", folder + "/b.log"}}, nil, KnownFiles{})
		f.writeBehindLink("a.log", "a/0.log", "a1\n")
		f.writeBehindLink("b.log", "b/0.log", "b1\n")
		f.expectOnly("a1 b1")
		must.OK(t, os.RemoveAll(filepath.Join(f.folder, "a")))
		f.write("b/0.log", os.O_APPEND, "b2\n")
		f.expectOnly("b2")
		f.stop()
		f.restart().expectOnly("")
	})
}

func TestRotation_ReportsUnreadBytesLostBehindSymlink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log")
		f.writeBehindLink("app.log", "pod/0.log", "1\n")
		f.expectOnly("1")
		f.write("pod/0.log", os.O_APPEND, "2\n")
		taken := f.at
		f.at = Positions{}
		f.expectOnly("2")
		f.stop()
		f.at = taken // the second record was seen, but not checkpointed
		f.remove("pod/0.log")
		f.restart().expectFailure(note.FileGap)
	})
}
