// Package postgres is the driver that lets a program's workers read and write PostgreSQL tables. Import it for its side
// effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/postgres"
//
// This package is part of the public API.
package postgres

import _ "github.com/millrace/millrace/internal/engine/connectors/postgres" // registers itself
