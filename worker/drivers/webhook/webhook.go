// Package webhook is the driver that lets a program's workers send results to a webhook. Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/webhook"
//
// This package is part of the public API.
package webhook

import _ "github.com/millrace/millrace/internal/engine/connectors/webhook" // registers itself
