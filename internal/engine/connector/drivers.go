package connector

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/source"
)

// The connector for files accepts whatever no other connector claims. If a program lacks a driver, that connector would
// therefore receive the driver's URLs and tables. The checks in this file prevent that.

// checkSourceDriver returns a drivers.MissingError if a source needs a connector that this program doesn't link.
func (e Env) checkSourceDriver(ctx context.Context, src *pb.Source) error {
	if driver := connectorspec.DriverForSource(src); driver != "" {
		return driver.CheckLinked()
	}
	if drivers.Lakehouse.IsLinked() || connectorspec.KindForSource(src) != nil {
		return nil
	}

	for _, entry := range src.GetFiles() {
		if _, selectors := location.CutTableParams(entry); len(selectors) > 0 || location.IsCatalogTable(entry) {
			return drivers.Lakehouse.CheckLinked()
		}
	}
	found := src.GetFormat()
	if len(src.GetFiles()) == 1 {
		path, err := AbsoluteSourcePath(src, src.GetFiles()[0])
		if err != nil {
			return err
		}
		if found, err = e.DetectInputFormat(ctx, found, path); err != nil {
			return err
		}
	}
	if formats.IsLakehouseTable(formats.Lookup(found)) {
		return drivers.Lakehouse.CheckLinked()
	}
	return nil
}

// CheckSinkDriver returns a drivers.MissingError if a sink needs a connector that this program doesn't link. That
// includes an output folder that turns out to contain a Delta table.
func (e Env) CheckSinkDriver(ctx context.Context, to *pb.Sink) error {
	if driver := connectorspec.DriverForSink(to); driver != "" {
		return driver.CheckLinked()
	}
	if drivers.Lakehouse.IsLinked() || to.GetFiles() == nil {
		return nil
	}
	if jobspec.OutputTableFormat(to) != pb.Format_FORMAT_UNSPECIFIED {
		return drivers.Lakehouse.CheckLinked()
	}

	// Like DetectTableFormat, leave errors to the checks for a plain output folder.
	if found, _ := source.DetectLakeFormat(ctx, e.Roots, to.GetFiles().GetFolder()); found == pb.Format_FORMAT_DELTA {
		return drivers.Lakehouse.CheckLinked()
	}
	return nil
}
