package sandbox

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox/landlock"
)

// This file implements LevelLandlock. A program sees the worker's real file system, but may open only the paths that
// bubblewrap would have mounted. Package landlock explains how the program is started and killed.

// commonDevices are the devices of bubblewrap's /dev that every program may use. Terminals and /dev/shm are left out,
// because they would be shared with the worker and with other jobs.
var commonDevices = []string{"/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"}

// enableLandlock tests the Landlock level, and selects it if it works.
func (iso *Isolator) enableLandlock() error {
	if landlock.Version() < landlock.MinVersion {
		return errors.New("it needs Linux 6.2 or later, with Landlock enabled")
	}

	iso.level = LevelLandlock
	iso.publicEtcFiles = iso.listPublicEtcFiles()
	if err := iso.runTrialProgram(); err != nil {
		iso.level = LevelNone
		return err
	}
	return nil
}

// listPublicEtcFiles lists the files that the copy of /etc would contain. It runs only once, because Landlock doesn't
// restrict chmod: a program could make a private file of the worker's user public, for the next program to read.
func (iso *Isolator) listPublicEtcFiles() (files []string) {
	_ = filepath.WalkDir(etcDir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return nil // programs can't read what the worker can't
		}
		info, err := entry.Info()
		isPublic := err == nil && isPublicEntry(path, info.Mode())
		if entry.IsDir() && !isPublic {
			return fs.SkipDir
		}
		if isPublic && entry.Type().IsRegular() {
			files = append(files, path)
		}
		return nil
	})
	if target := resolvePath(etcDir + "/resolv.conf"); isPublicBelow("/", target) { // often a link into /run
		files = append(files, target)
	}

	for _, secret := range iso.Secrets {
		secretPath := resolvePath(secret.Path)
		files = slices.DeleteFunc(files, func(path string) bool { return path == secretPath })
	}
	return files
}

// landlockGrants returns everything that one program may access.
func (inst *Instance) landlockGrants(uploadDir, sideTableDir string) (grants []landlock.Grant) {
	add := func(access landlock.Access, paths ...string) {
		for _, path := range paths {
			if path != "" {
				grants = append(grants, landlock.Grant{Path: path, Access: access})
			}
		}
	}

	iso := inst.isolator
	add(landlock.List, etcDir)
	add(landlock.ReadIfPublic, iso.publicEtcFiles...)
	add(landlock.Read, iso.visiblePaths...)
	add(landlock.Read, "/proc", sideTableDir, inst.timeZoneFile)
	add(landlock.ReadWrite, slices.Concat(iso.writableRoots, commonDevices, iso.gpuAccess.devices, inst.sharedDirs)...)
	add(landlock.ReadWrite, inst.privateDir.Path("."), iso.userCacheDir, uploadDir)
	if iso.gpuAccess.writesToProc {
		add(landlock.Overwrite, "/proc")
	}
	for _, path := range iso.readableMounts {
		if isDevicePath(path) {
			add(landlock.ReadWrite, path)
		}
	}
	return grants
}

// prepareLandlockCommand returns the command that runs the executable at path through the launcher.
func (inst *Instance) prepareLandlockCommand(path, uploadDir, sideTableDir string, argv, env []string) (*Command, error) {
	filter, err := buildSeccompFilter(landlock.SeccompRules())
	if err != nil {
		return nil, err
	}
	ruleset, err := landlock.NewRuleset(inst.landlockGrants(uploadDir, sideTableDir))
	if err != nil {
		return nil, err
	}

	dir := "."
	if uploadDir == "" && !inst.isolator.canUseWorkingDir() {
		dir = inst.homeDir.Path(".")
	}
	command := &Command{
		Path: "/proc/self/exe", // stays valid after an upgrade has replaced the file
		Argv: slices.Concat([]string{landlock.LauncherName, dir, path}, argv[1:]),
		Env:  identifyingEnv(env),
	}

	// Add the descriptors in the order that the launcher expects.
	err = errors.Join(command.addDataPipe([]byte(strings.Join(env, "\x00"))), command.addDataPipe(filter), command.openHandshake())
	command.ExtraFiles = append(command.ExtraFiles, ruleset)
	if err != nil {
		command.Close()
		return nil, err
	}
	return command, nil
}

// canUseWorkingDir reports whether the worker's working directory is visible to programs, or leads to a visible path.
// If not, a program starts in its home folder, as it does under bubblewrap.
func (iso *Isolator) canUseWorkingDir() bool {
	dir := resolvePath(".")
	return iso.isVisibleToPrograms(dir) || slices.ContainsFunc(iso.visiblePaths, func(path string) bool { return containsPath(dir, path) })
}

// checkControlSockets returns an error if programs can connect to a well-known service that would run any command for
// them, outside the sandbox. Only recent versions of Landlock can restrict the sockets that have a path.
func (iso *Isolator) checkControlSockets() error {
	if iso.level != LevelLandlock || landlock.Version() >= landlock.SocketFilesVersion {
		return nil
	}

	userDir := fmt.Sprint("/run/user/", os.Geteuid())
	for _, socket := range []string{
		userDir + "/bus", userDir + "/systemd/private", userDir + "/docker.sock", userDir + "/podman/podman.sock",
		"/run/systemd/private", "/run/docker.sock", "/var/run/docker.sock", "/run/containerd/containerd.sock", "/run/podman/podman.sock",
	} {
		if unix.Access(socket, unix.W_OK) == nil {
			return fmt.Errorf("programs can leave the Landlock sandbox through the socket %s: "+
				"make bubblewrap work, or run the worker as a user who can't connect to that socket", socket)
		}
	}
	return nil
}
