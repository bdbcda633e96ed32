package runner

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/origin"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	"github.com/millrace/millrace/internal/engine/source"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With `run --ssh`, this machine is the origin: it runs the coordinator, and serves the job's input and program files
// to workers on the SSH hosts. This file decides which files the hosts may read, and which they receive before they
// start. The hosts' side is in ssh_worker.go.

// runOnSSHHosts calls runOn for a job whose batches run on LocalConfig.SSHHosts. If all hosts are lost, the job stops
// as if it had been interrupted, so a later run can continue it.
func (r *jobRun) runOnSSHHosts(ctx context.Context, local LocalConfig, config embedded.Config, runOn embeddedRunFunc) error {
	var selection pyimports.FileSelector
	setup, programs, err := buildSSHHostSetup(r.spec, local, &selection)
	if err != nil {
		return err
	}
	r.warnOfOmittedPackageFiles(&selection)
	r.warnOfUnsentFileArgs(setup)

	runCtx, abortRun := context.WithCancelCause(ctx)
	defer abortRun(nil)
	config.SSHOrigin = &origin.Config{
		Hosts: local.SSHHosts, Args: local.SSHWorkerArgs, Logger: local.Logger, Setup: setup, ProgramPaths: programs,
		InputScopes: sync.OnceValue(func() []*source.PathScope { return inputPathScopes(ctx, r.spec) }),
		Notef:       r.emitNoticef, Hintf: r.emitHintf, OnNoUsableHost: abortRun,
	}

	err = runOn(runCtx, config)
	if ctx.Err() == nil {
		return preferInterruptCause(runCtx, err)
	}
	return err
}

// warnOfUnsentFileArgs warns if the values after ::: on the command line seem to name local files. The values are only
// text, so the hosts won't get these files.
func (r *jobRun) warnOfUnsentFileArgs(setup *originpb.GetSetupResponse) {
	for _, list := range r.spec.GetSource().GetLists() {
		value := cmp.Or(list.GetValues()...)
		isSent := func(f *originpb.File) bool { return f.GetPath() == filepath.Join(setup.GetWorkDir(), value) }
		if !filepath.IsAbs(value) && fileContentVersion(value) != "" && !slices.ContainsFunc(setup.GetPrograms(), isSent) {
			r.emitNoticef("the hosts don't get the file %s, because a value after ::: is only text: leave out :::, or use --upload-file", value)
		}
	}
}

// inputPathScopes returns the paths and patterns of a job's source and tables, without listing any folder.
func inputPathScopes(ctx context.Context, spec *pb.JobSpec) (scopes []*source.PathScope) {
	limits := duckdb.DefaultPlanningLimits
	// Don't end the process if a query exceeds DuckDB's limits here. The planner has already parsed the same
	// queries.
	limits.OnExceeded = nil
	for _, t := range append(catalog.JobTables(duckdb.WithPlanningLimits(ctx, limits), spec), &workpb.Table{Source: spec.GetSource()}) {
		// Skip an invalid source, because the planner has failed on it too.
		if scope, err := source.NewPathScope(t.GetSource()); err == nil {
			// Ignore the error, because a host reports any file that it can't read.
			_ = connector.Env{}.AddTableToScope(ctx, scope)
			scopes = append(scopes, scope)
		}
	}
	return scopes
}

// buildSSHHostSetup returns the settings for a job's hosts. Its second result is the value for
// origin.Config.ProgramPaths, which maps the absolute path of each program file to the path as the user spelled it.
func buildSSHHostSetup(
	spec *pb.JobSpec, local LocalConfig, selection *pyimports.FileSelector,
) (*originpb.GetSetupResponse, map[string]string, error) {
	workDir, err := os.Getwd()
	if err != nil {
		return nil, nil, fmt.Errorf("find the working directory: %w", err)
	}
	setup := &originpb.GetSetupResponse{
		Spec:     &pb.JobSpec{Stages: stagesWithPerHostLimits(spec, uint32(len(local.SSHHosts))), WorkerLabels: spec.GetWorkerLabels()},
		AddSlots: local.AllowExtraSlots, WorkDir: workDir,
	}

	// Collect the files that programs need, and the folders in which Python must look for modules.
	var paths []string
	for _, path := range local.ExtraUploadPaths {
		if err := walkFiles(path, func(file string) error { paths = append(paths, file); return nil }); err != nil {
			return nil, nil, invalidRequestf("--upload-file: %v", err)
		}
	}
	selection.MarkAlwaysSent(paths...)
	modules, err := selectModuleFiles(selection, spec, paths)
	if err != nil {
		return nil, nil, err
	}
	paths = append(paths, modules...)

	folders := pythonPath()
	for _, stage := range jobspec.FlattenedStages(spec) {
		if path, _, ok := jobspec.ParsePythonReference(stage.GetPython()); ok && filepath.IsAbs(path) {
			folders = append(folders, filepath.Dir(path))
		}
		paths = append(paths, selectStageFiles(selection, stage, folders).uploadPaths...)
	}
	for _, path := range pythonAttachmentPaths(spec) {
		paths = append(paths, path)
		folders = append(folders, filepath.Dir(path))
	}
	for _, folder := range folders {
		setup.PythonPath = append(setup.PythonPath, absolutePath(workDir, folder))
	}

	// List each regular file once.
	programs := map[string]string{}
	for _, spelling := range paths {
		path := filepath.Clean(absolutePath(workDir, spelling))
		info, err := os.Stat(spelling)
		if err != nil || !info.Mode().IsRegular() || programs[path] != "" {
			continue
		}
		if !utf8.ValidString(path) {
			return nil, nil, invalidRequestf("can't send %q to the hosts, because its name is not UTF-8 text: rename the file", path)
		}
		programs[path] = spelling
		setup.Programs = append(setup.Programs, origin.FileInfoToProto(path, info))
	}
	return setup, programs, nil
}
