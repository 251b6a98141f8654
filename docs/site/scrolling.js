// Lets a keyboard scroll wide tables and code blocks.

for (const region of document.querySelectorAll('.table-wrapper, pre > code')) {
  region.tabIndex = 0;
  region.addEventListener('keydown', (event) => {
    // mdBook would turn the page instead.
    if (event.key === 'ArrowLeft' || event.key === 'ArrowRight') {
      event.stopPropagation();
    }
  });
}
