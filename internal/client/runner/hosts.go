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
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
	"github.com/millrace/millrace/internal/engine/source"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runOnHosts calls runOn for a job whose batches run on Local.Hosts. If all hosts are lost, the job stops as if it
// had been interrupted, so a later run can continue it.
func (r *run) runOnHosts(ctx context.Context, local Local, config embedded.Config, runOn runFunc) error {
	var selection outline.Selection
	setup, programs, err := hostSetup(r.spec, local, &selection)
	if err != nil {
		return err
	}
	r.warnAboutOmissions(&selection)
	r.noteUnsentValues(setup)
	running, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	config.Origin = &origin.Config{
		Hosts: local.Hosts, Args: local.HostArgs, Logger: local.Logger, Setup: setup, Programs: programs,
		Inputs: sync.OnceValue(func() []*source.Scope { return inputScopes(ctx, r.spec) }),
		Notef:  r.notef, Hintf: r.hintf, GiveUp: giveUp,
	}
	err = runOn(running, config)
	if ctx.Err() == nil {
		return orInterrupted(running, err)
	}
	return err
}

// noteUnsentValues warns if the values after ::: on the command line seem to name local files. The values are only
// text, so the hosts won't get these files.
func (r *run) noteUnsentValues(setup *originpb.GetSetupResponse) {
	for _, list := range r.spec.GetSource().GetLists() {
		value := cmp.Or(list.GetValues()...)
		isSent := func(f *originpb.File) bool { return f.GetPath() == filepath.Join(setup.GetWorkDir(), value) }
		if !filepath.IsAbs(value) && fileVersion(value) != "" && !slices.ContainsFunc(setup.GetPrograms(), isSent) {
			r.notef("the hosts don't get the file %s, because a value after ::: is only text: leave out :::, or use --upload-file", value)
		}
	}
}

// inputScopes returns the paths and patterns of a job's source and tables, without listing any folder.
func inputScopes(ctx context.Context, spec *pb.JobSpec) (scopes []*source.Scope) {
	limits := duckdb.DefaultLimits
	// Don't end the process if a query exceeds DuckDB's limits here. The planner has already parsed the same
	// queries.
	limits.Exceeded = nil
	for _, t := range append(catalog.Tables(duckdb.WithLimits(ctx, limits), spec), &workpb.Table{Source: spec.GetSource()}) {
		// Skip an invalid source, because the planner has failed on it too.
		if scope, err := source.ScopeOf(t.GetSource()); err == nil {
			// Ignore the error, because a host reports any file that it can't read.
			_ = connector.Env{}.AddTable(ctx, scope)
			scopes = append(scopes, scope)
		}
	}
	return scopes
}

// hostSetup returns the settings for a job's hosts. Its second result is the value for origin.Config.Programs.
func hostSetup(spec *pb.JobSpec, local Local, selection *outline.Selection) (*originpb.GetSetupResponse, map[string]string, error) {
	workDir, err := os.Getwd()
	if err != nil {
		return nil, nil, fmt.Errorf("find the working directory: %w", err)
	}
	setup := &originpb.GetSetupResponse{
		Spec:     &pb.JobSpec{Stages: hostStages(spec, uint32(len(local.Hosts))), Labels: spec.GetLabels()},
		AddSlots: local.AddSlots, WorkDir: workDir,
	}
	var paths []string
	for _, path := range local.Files {
		if err := eachFile(path, func(file string) error { paths = append(paths, file); return nil }); err != nil {
			return nil, nil, invalid("--upload-file: %v", err)
		}
	}
	selection.Exempt(paths...)
	modules, err := selectModuleFiles(selection, spec, paths)
	if err != nil {
		return nil, nil, err
	}
	paths = append(paths, modules...)
	folders := pythonPath()
	for _, stage := range jobspec.Stages(spec) {
		if path, _, ok := jobspec.SplitPython(stage.GetPython()); ok && filepath.IsAbs(path) {
			folders = append(folders, filepath.Dir(path))
		}
		paths = append(paths, selectStageFiles(selection, stage, folders).sent...)
	}
	for _, path := range attachments(spec) {
		paths = append(paths, path)
		folders = append(folders, filepath.Dir(path))
	}
	for _, folder := range folders {
		setup.PythonPath = append(setup.PythonPath, absolute(workDir, folder))
	}
	programs := map[string]string{}
	for _, spelling := range paths {
		path := filepath.Clean(absolute(workDir, spelling))
		info, err := os.Stat(spelling)
		if err != nil || !info.Mode().IsRegular() || programs[path] != "" {
			continue
		}
		if !utf8.ValidString(path) {
			return nil, nil, invalid("can't send %q to the hosts, because its name is not UTF-8 text: rename the file", path)
		}
		programs[path] = spelling
		setup.Programs = append(setup.Programs, origin.Describe(path, info))
	}
	return setup, programs, nil
}
