// The operator's webhooks, at the paths that manifests.yaml names.

package main

import (
	"context"
	"fmt"
	"net/http"

	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"
	"sigs.k8s.io/controller-runtime/pkg/webhook/conversion"
)

const defaultSeconds = 60

func newWebhookServer(environment *envtest.Environment) webhook.Server {
	options := environment.WebhookInstallOptions
	server := webhook.NewServer(webhook.Options{
		Host:    options.LocalServingHost,
		Port:    options.LocalServingPort,
		CertDir: options.LocalServingCertDir,
	})
	server.Register("/mutate", admission.WithDefaulter[*Timer](environment.Scheme, rules{}))
	server.Register("/validate", admission.WithValidator[*Timer](environment.Scheme, rules{}))
	server.Register("/convert", conversion.NewWebhookHandler(environment.Scheme, conversion.NewRegistry()))

	// The certificate is also valid for localhost, which is another origin than the configured address.
	otherOrigin := fmt.Sprintf("https://localhost:%d/deny", options.LocalServingPort)
	server.Register("/twice", http.RedirectHandler("/once", http.StatusTemporaryRedirect))
	server.Register("/once", http.RedirectHandler(otherOrigin, http.StatusPermanentRedirect))
	server.Register("/deny", &admission.Webhook{Handler: admission.HandlerFunc(deny)})
	server.Register("/forever", http.RedirectHandler("/forever", http.StatusTemporaryRedirect))
	return server
}

func deny(context.Context, admission.Request) admission.Response {
	return admission.Denied("reached after two redirects")
}

// rules implements admission.Defaulter and admission.Validator.
type rules struct{}

func (rules) Default(_ context.Context, timer *Timer) error {
	if timer.Seconds == 0 {
		timer.Seconds = defaultSeconds
	}
	return nil
}

func (rules) ValidateCreate(_ context.Context, timer *Timer) (admission.Warnings, error) {
	if timer.Seconds < 0 {
		return nil, fmt.Errorf("%d is negative", timer.Seconds)
	}
	return nil, nil
}

func (rules) ValidateUpdate(_ context.Context, old, timer *Timer) (admission.Warnings, error) {
	if timer.Seconds < old.Seconds {
		return nil, fmt.Errorf("cannot shrink from %d to %d", old.Seconds, timer.Seconds)
	}
	return nil, nil
}

func (rules) ValidateDelete(_ context.Context, timer *Timer) (admission.Warnings, error) {
	return nil, fmt.Errorf("%s is still running", timer.Name)
}
