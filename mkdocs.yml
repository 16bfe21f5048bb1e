# Read by Zensical: `zensical serve`, or `make docs`
site_name: raytx
site_description: ACID transactions across your databases, web apps and payment provider
site_dir: build/site
exclude_docs: |
  /*.py
  __pycache__/
extra_css: [site.css]

theme:
  font: false
  features: [navigation.tabs, navigation.sections, toc.integrate, navigation.footer, content.code.copy]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

validation:
  invalid_links: true
  invalid_link_anchors: true

markdown_extensions:
  - toc: { permalink: true, toc_depth: 3 }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search

nav:
  - Start:
      - index.md
      - tutorial/install.md
      - tutorial/how-raytx-works.md
      - tutorial/first-app.md
      - tutorial/shop.md
      - tutorial/deploy.md
  - Build:
      - Basics:
          - how-to/long-lived-order.md
          - how-to/own-databases.md
          - how-to/call-a-provider.md
          - how-to/wait-for-approval.md
          - how-to/subscriptions.md
          - how-to/test.md
      - Flows:
          - how-to/write-a-flow.md
          - how-to/start-and-schedule.md
          - how-to/batches.md
          - how-to/final-calls.md
      - Databases:
          - how-to/direct-steps.md
          - how-to/existing-code.md
          - how-to/django.md
          - how-to/mysql.md
      - Providers:
          - how-to/charge-at-once.md
          - how-to/provider-limits.md
          - how-to/stripe.md
          - how-to/http-service.md
      - Clients:
          - how-to/submit.md
          - how-to/clients.md
          - how-to/embed.md
          - how-to/serve-http.md
          - how-to/queues.md
          - how-to/change-feed.md
      - Development:
          - how-to/develop.md
          - how-to/simulator.md
          - how-to/fakes.md
      - Several databases:
          - how-to/several-databases.md
          - how-to/web-services.md
          - how-to/subflows.md
      - State in raytx:
          - how-to/write-a-service.md
          - how-to/recipes.md
          - how-to/migrate-state.md
  - Operate:
      - Deploy:
          - how-to/production.md
          - how-to/standby.md
          - how-to/postgres.md
          - how-to/upgrade.md
          - how-to/upgrade-raytx.md
      - Observe:
          - how-to/monitor.md
          - how-to/tracing.md
          - how-to/troubleshoot.md
      - Data:
          - how-to/back-up.md
          - how-to/failover.md
          - how-to/recover.md
          - how-to/operate-databases.md
          - how-to/copy.md
          - how-to/find-and-erase.md
      - Scale:
          - how-to/load-test.md
          - how-to/use-with-ray.md
          - how-to/scale-up.md
  - Concepts:
      - explanation/guarantees.md
      - explanation/isolation.md
      - explanation/security.md
      - explanation/performance.md
      - explanation/alternatives.md
  - Reference:
      - reference/python.md
      - reference/services.md
      - reference/databases.md
      - reference/web-services.md
      - reference/rules.md
      - reference/hazards.md
      - reference/values.md
      - reference/cli.md
      - reference/settings.md
      - reference/limits.md
      - reference/errors.md
      - reference/telemetry.md
      - reference/web-protocol.md
      - reference/storage.md
      - reference/recovery.md
      - reference/example-shop.md
      - reference/other-styles.md
      - reference/glossary.md
  - Contributing:
      - contributing/index.md
      - contributing/architecture.md
      - contributing/protocol.md
      - contributing/locking.md
      - contributing/lending.md
      - contributing/load-control.md
      - contributing/storage.md
      - contributing/design.md
      - contributing/verification.md
      - contributing/dependencies.md
      - contributing/terms.md
