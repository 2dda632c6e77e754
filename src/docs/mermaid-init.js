// Draws the diagrams in the colors of the theme.
//
// `mdbook-mermaid install` keeps this file instead of its own, which throws an error with mdBook
// 0.5 because it looks for the theme buttons of mdBook 0.4.

{
  const html = document.documentElement
  const isDark = () => ['ayu', 'coal', 'navy'].some(theme => html.classList.contains(theme))
  const wasDark = isDark()
  mermaid.initialize({ startOnLoad: true, theme: wasDark ? 'dark' : 'default' })

  // Mermaid replaces the source of a diagram with the picture, so other colors need a new page.
  const redraw = () => isDark() !== wasDark && location.reload()
  if (document.querySelector('.mermaid')) {
    new MutationObserver(redraw).observe(html, { attributeFilter: ['class'] })
  }
}
